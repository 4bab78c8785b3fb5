"""meshd serves language models on a room (a peer-to-peer cluster) of unreliable devices.

Start with `vocabulary` for the core data types, and then `daemon`, which wires all services together.
"""

__version__ = "0.3.0"
