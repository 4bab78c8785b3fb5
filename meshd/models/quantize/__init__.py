"""Makes a GGUF of a safetensors checkpoint, with numpy alone.

`mixtures` chooses each tensor's type, `blocks` quantises rows, `vocabulary` and `conversion` describe the GGUF that a checkpoint
becomes, and `writer` streams the weights into it.
"""
