"""Speculative decoding: where guesses come from, and which of them are sent."""
