"""Encodes pictures into embeddings (rows) that a language model takes as input.

An entry hands a picture to a node that holds the first layer (`service.py`). That node reads the file in one process
(`decoder.py`) and runs the model's projector in another (`encoder.py`). From then on the rows are a part of the prompt
(`inference/pictures.py`).
"""
