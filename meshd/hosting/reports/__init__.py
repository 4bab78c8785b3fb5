"""Builds the `meshd.status` documents that report this node's models and their holders. Start with `views.py`."""
