"""Weights that stay on the disk, and are read for every pass. docs/from-disk.md says how it works."""
