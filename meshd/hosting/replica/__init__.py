"""Chooses the devices for this node's layers of one model, and loads the layers. Start with `serving.py`."""
