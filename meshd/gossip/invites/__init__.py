"""Invites: one-time links that give a new device the mesh key, and expiring inference-only ("ask-only") API keys.

Start with `table` for the replicated state, and `exchange` for how an invite is redeemed.
"""
