"""The llama.cpp engine: runs GGUF models without dequantising them, in its own process, without torch.

Start reading at `stage`, which holds the sessions and runs them through one or more segments of layers. A `segment`
combines weights (`weights/interface.py`) with a KV cache (`kv/interface.py`), and `variants` chooses the implementation
of each. `graph` computes a forward pass, and `library` wraps llama.cpp. A *slice* is a range of layers that llama.cpp
loads as a model of its own, and a *row* is one token of a batch.

`conformance/assumptions.py` lists the llama.cpp internals that the engine relies on.
"""
