"""The file formats of a stored model: its tensors, description (spec), manifest, digest and reference outputs (qspec).

Start with `spec.py`, then `manifest.py`.
"""
