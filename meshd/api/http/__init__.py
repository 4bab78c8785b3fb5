"""The HTTP server: connections, limits, access control and event streams. Start with `message.py` and `server.py`."""
