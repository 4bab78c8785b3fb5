"""``meshd launch``: starts a coding agent on the room."""
