"""The llama.cpp engine: runs GGUF models without dequantising them, in its own process, without torch.

`slices` describes what the library loads, `weights` maps that from the store, `library` has the bindings, and `stage` holds
sessions and computes.
"""
