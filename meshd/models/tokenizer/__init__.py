"""A model's tokenizer files."""
