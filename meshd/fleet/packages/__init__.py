"""The software that a device gets: which wheels and builds, and how they are installed."""
