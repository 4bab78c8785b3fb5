"""A worker's KV state: its sessions, its prefix cache, and the KV caches replicated from other nodes.

Start with `sessions`. `ledger` divides the memory budget among the three.
"""
