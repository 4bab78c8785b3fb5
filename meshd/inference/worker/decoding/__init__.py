"""Draws the next token from logits, under a request's constraints."""
