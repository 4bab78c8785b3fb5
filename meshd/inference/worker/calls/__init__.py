"""The RPC protocol between a daemon and its engine worker.

Start with `messages`. `framing` encodes them, `rpc` is the daemon's end of the socket, and `link` is the worker's end.
"""
