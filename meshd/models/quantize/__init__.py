"""Converts a safetensors checkpoint to a quantised GGUF, using only numpy.

Start with `writer`, which streams the weights into the result. `mixtures` chooses each tensor's type, `blocks`
quantises rows, and `vocabulary` and `conversion` plan the GGUF's metadata and tensors.
"""
