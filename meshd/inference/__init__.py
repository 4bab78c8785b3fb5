"""Inference on one device: runs a model's layers, and converts between text and token ids (`text`).

Start with `engine`, which defines the interface. A real model runs in a worker process (`worker`) on `torch_engine` or
`llama_engine`, which `engines` lists. `supervisor` restarts a worker that crashes. The synthetic test model
(`hash_engine`) runs inside the daemon, and its correct output is always known. This package has no knowledge of other
nodes.
"""
