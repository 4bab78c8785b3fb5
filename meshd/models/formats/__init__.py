"""The file formats of a stored model: its tensors, spec, manifest, digest and qspec.

Start with `spec.py`, then `manifest.py`.
"""
