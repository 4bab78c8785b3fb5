"""Detects model files whose download is incomplete.

Download managers and torrent clients preallocate a file, so the missing parts (*holes*) read as zeros. Start with
`holes.py`.
"""
