"""Gossip replicates membership (SWIM), the model list and the invites to every node.

It needs no coordinator or synchronised clocks. Start with `core`, the protocol's state machine, and then `service`,
which connects it to sockets, keys and links. The protocol logic does no I/O, so it runs unchanged in the simulator
(``tests/sim/gossip_net.py``). See docs/benchmarks.md for its overhead and speed.
"""
