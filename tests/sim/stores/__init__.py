"""The simulator of stores: which files the devices of several rooms keep and delete.

The store, the list, its follower and editor, the hosts' bookkeeping and the transfers are real, on real folders. Gossip, engines
and the clocks are not, so a minute costs a fraction of a second.
"""
