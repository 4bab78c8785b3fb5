"""Inference on one device: runs a model's layers (`engine`), and turns text into token ids and back (`text`).

A real model runs in a process of its own (`worker`), computed by `torch_engine` or `llama_engine`; `engines` is their table.
`supervisor` replaces a process that dies. The rehearsal model (`hash_engine`) computes in the daemon and knows every right
answer. Nothing here knows other nodes.
"""
