"""Streams weights from disk for every pass, as spares do (see docs/spares.md). Start at `streamer`."""
