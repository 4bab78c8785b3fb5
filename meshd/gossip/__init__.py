"""Gossip: replicates membership (SWIM), the model list and the invites to every node.

Needs no coordinator or synchronised clocks.

A daemon makes a `service.GossipService` and hands it sockets, keys and links. Everything that decides is pure and runs in the
simulator of ``tests/sim/gossip_net.py`` as it runs here. docs/benchmarks.md has what it costs and how fast it is.
"""
