"""The services that manage this node itself: networking, health, and yielding to the device's owner.

`meshd/daemon.py` composes these modules with gossip, links, chain and API.
"""
