"""Frees disk space by deleting layer files automatically, but never the last copy.

Start with `gate.py` for the rules, then `service.py`.
"""
