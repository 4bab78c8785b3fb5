"""Speculative decoding: where draft tokens (*guesses*) come from, and which of them are sent."""
