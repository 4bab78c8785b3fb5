"""The llama.cpp engine: runs GGUF models without dequantising them, in its own process, without torch.

Start reading at `stage`, which holds the sessions and runs them through one or more segments of layers. A `segment`
combines weights (`weights/interface.py`) with a KV cache (`kv/interface.py`), and `variants` chooses the implementation
of each. `graph` computes a forward pass, and `library` wraps llama.cpp. A *slice* is a range of layers that llama.cpp
loads as a model of its own, and a *row* is one token of a batch.

The engine relies on these llama.cpp internals, and checks them at start-up:

* The tensor struct. On a mismatch the engine warns and llama.cpp computes the graph itself, which is slower. Each load
  then writes a temporary file, and meshd's kernels and spares are unavailable.
* The buffer struct. On a mismatch the engine warns, and the KV cache keeps llama.cpp's layout. If either struct
  differs, only caches in the common format (`kv/state_format.py`) are replicated.
* The format of a saved state. On a mismatch the engine warns and disables KV replication.
* The batch size at which llama.cpp switches kernels. Batches shrink as needed, with a warning if they shrink to one
  row.
* That the GGUF file sets the sliding window, and only flash attention reads its cache. Otherwise the engine warns, and
  those layers keep all tokens.
* The table of dequantisers. On a mismatch the `gguf` package dequantises instead.
* The names of graph tensors, such as ``l_out-3``, and where a model stores its parameters, its tensors, and a scale
  factor of Gemma 27B or Qwen3.8-Flash. On a mismatch the layers do not load.
"""
