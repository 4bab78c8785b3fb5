"""Peer-to-peer model distribution: a node fetches weights from its neighbours and serves its own to them."""
