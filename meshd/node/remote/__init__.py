"""Implements ``meshd remote``, which lets members connect from the internet. Start with `service.py`."""
