"""Edits the room's model list, reports each listed model's state, and makes requests wait for their model.

Start with `list_editor.py` for changes, and with `room_models.py` for the view that the API uses.
"""
