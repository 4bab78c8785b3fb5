"""The commands that look after this device's node."""
