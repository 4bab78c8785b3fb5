"""Manages spares: layers that this node keeps on disk and runs from there if their only holder fails.

Start with `service.py`.
"""
