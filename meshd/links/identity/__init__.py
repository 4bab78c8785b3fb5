"""Node identity and mesh credentials: the node key, the mesh key ring and what is derived from them.

Also the locked state folder that stores the identity.
"""
