"""The local model store: installing, verifying, repairing and deleting model folders. Start with `store.py`."""
