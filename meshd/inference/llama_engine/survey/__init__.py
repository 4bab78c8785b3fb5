"""Finds out from llama.cpp's graph of a model where it can be cut, and what its caches take."""
