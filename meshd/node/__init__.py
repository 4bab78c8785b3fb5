"""This node's lifecycle: network wiring, invites, health and status.

`meshd/daemon.py` composes these modules with gossip, links, chain and API.
"""
