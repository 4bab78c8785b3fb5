"""This node's own life: its network, its health and its owner.

`meshd/daemon.py` composes these modules with gossip, links, chain and API.
"""
