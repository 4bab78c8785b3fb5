"""`meshd launch`, which starts a coding agent that uses the room as its model provider.

Start with `command`. The settings for each agent are in `agents`.
"""
