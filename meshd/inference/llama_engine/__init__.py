"""The llama.cpp engine: runs GGUF models without dequantising them, in its own process, without torch.

`slices` writes the file that the library loads, `library` has the bindings, and `stage` holds sessions and computes.
"""
