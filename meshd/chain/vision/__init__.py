"""Encodes images into the embeddings that a language model takes as input.

Start with `service.py`, in which an entry node sends an image to a node that has the first layer. That node decodes
the file in one process (`decoder.py`) and runs the model's projector in another (`encoder.py`). The embeddings then
become part of the prompt (`inference/images.py`).
"""
