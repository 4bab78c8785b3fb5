"""Provides a node's TLS certificates, from user-supplied files or the room's CA. Start with `service.py`."""
