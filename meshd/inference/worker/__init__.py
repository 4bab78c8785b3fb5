"""The engine worker code that all engines share. This package imports neither torch nor llama.cpp.

Start with `loop`, which connects `scheduler` (continuous batching), `kv` (sessions, prefix cache and KV replication),
`decoding` (sampling and grammar masks) and the engine's `stage`. `process` starts a worker, `client` is the daemon's
side, and `calls` is the protocol between them.
"""
