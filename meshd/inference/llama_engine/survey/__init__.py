"""Analyses llama.cpp's graph of a model to find its valid shard boundaries and cache sizes. Start at `__main__`."""
