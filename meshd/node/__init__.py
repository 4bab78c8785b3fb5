"""The services that manage this node itself: networking, health, and yielding to the device's owner.

Start with `network.py` and `status.py`. `meshd/daemon.py` connects these modules to gossip, links, the pipeline and the
API.
"""
