"""The formats of a stored model's parts: its tensors, spec, manifest, digest and qspec."""
