"""Weights that stay on the disk, and are read for every pass. docs/spares.md says what it is for."""
