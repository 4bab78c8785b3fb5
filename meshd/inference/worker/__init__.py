"""What the processes of all engines share. Nothing here imports torch or llama.cpp.

`client` is the daemon's end and `link` the worker's; `messages` go between them. `process` starts a worker, and its `loop` joins
`scheduler` (continuous batching), `sessions` with their `prefix_cache` and `copy_store`, `sampling` with its `masks`, and the
engine's `stage`.
"""
