"""A stage whose weights stay on the disk. docs/from-disk.md says how it works."""
