"""The HTTP server itself: connections, limits, access control and event streams."""
