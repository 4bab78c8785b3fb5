"""Read-only routes that describe the room and its models. Start with `room_routes.py`."""
