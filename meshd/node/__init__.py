"""This node's lifecycle: model selection, stage loading, network wiring, health and status.

`meshd/daemon.py` composes these modules with gossip, links, chain and API.
"""
