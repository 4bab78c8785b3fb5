"""Parses the messages, parameters, tools and schemas of generation requests. Start with `body.py`."""
