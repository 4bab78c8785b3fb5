"""Tracks which models are in this device's store, and checks their integrity.

Start with `store_reader.py`, which scans the store, and `integrity.py`, which repairs it.
"""
