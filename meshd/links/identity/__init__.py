"""Node identity and mesh credentials: the node key, the mesh key ring and the keys derived from them.

Start with `mesh_key`, the shared secret that grants membership, and `node_key`, which identifies one device.
"""
