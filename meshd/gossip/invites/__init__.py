"""Invites: one-time links that give a new device the mesh key, and ask-only keys that expire."""
