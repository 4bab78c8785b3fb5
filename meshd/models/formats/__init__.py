"""What a stored model consists of: its tensors, spec, manifest, digest and qspec."""
