"""Downloads or imports models into the store, from Hugging Face, local files or other programs.

Start with `pull.py`.
"""
