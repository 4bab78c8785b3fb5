"""The llama.cpp engine: runs GGUF models without dequantising them, in its own process, without torch.

A `stage` holds sessions, and computes them in segments. A `segment` is its weights (`weights/interface.py`) and its KV
(`kv/interface.py`), whose kinds `variants` chooses. `graph` computes a pass, and `library` has the bindings.
"""
