"""KV cache replication: a hop copies the state of its sessions to a standby replica, so a failover recomputes almost nothing.

The same copies let a resumed request or a later turn of a chat start from state that is anywhere in the room. Copies only save
time: whatever they lack, or lose, is computed again by the chain's one recovery path.
"""
