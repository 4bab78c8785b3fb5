"""Reads what a request to generate asks for: its messages, parameters, tools and schema."""
