"""The pipeline stage side of a request: computes a layer range and forwards the hidden states.

Start with `hop.py`, the state machine of one stage. `hops.py` manages all sessions, and `relay.py` does the I/O.
"""
