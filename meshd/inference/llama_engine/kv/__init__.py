"""The KV cache of a stage: its cells, the sessions in them, and their copies."""
