"""Support for GGUF, llama.cpp's file format.

Start with `reader`, which parses a file. `keep` stores it quantised for llama.cpp, and `convert` turns it into a bf16
checkpoint for torch. `architectures` has the rules for sharding a model into pipeline stages, and `tokenizer` converts
its vocabulary.
"""
