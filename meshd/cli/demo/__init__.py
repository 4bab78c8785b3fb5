"""``meshd demo``: real daemons on loopback organise themselves, and survive failures.

Start with `command`. `memory` sizes the nodes, `steps` runs and checks each part, and `chaos` injects random faults.
`faulty_node` is the daemon that the room must reject.
"""
