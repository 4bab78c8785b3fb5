"""The sources that a model can be pulled from: the Hugging Face Hub, GGUF files and folders.

Start with `source.py`, which defines the interface. `table.py` lists the implementations.
"""
