"""Parsers for device lists. Start with `files`, which detects the format.

Each parser turns text into rows, which `rows.device_of` validates.
"""
