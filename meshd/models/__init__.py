"""Model files: their formats, and how they are downloaded, stored and shared between nodes.

Start with `storage/store.py` (the model store), `formats/spec.py` (a model's description) and `download/pull.py` (the
`pull` operation).
"""
