"""A download that no single disk holds: the room's devices, its *keepers*, each store a share of the layers."""
