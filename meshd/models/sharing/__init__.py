"""Peer-to-peer model distribution: a node fetches weights from its peers and serves its own to them.

Start with `messages.py` for the protocol, then `fetch.py` and `server.py`.
"""
