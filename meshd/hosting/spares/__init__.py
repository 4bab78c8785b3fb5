"""Spares: the layers that this node keeps on its disk, to run them from there if their only holder dies."""
