"""Loads a model's tokenizer files and identifies its special tokens. Start with `tokenizer_json.py`."""
