"""Defines and interprets a node's status reports: model states, layer coverage and diagnostics.

Start with `documents.py` for the JSON schemas, and `model.py` for the model states.
"""
