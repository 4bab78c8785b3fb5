"""Admin routes that manage the room's models, devices and invites. Start with `model_routes.py` or `invites.py`."""
