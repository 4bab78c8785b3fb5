"""Samples the next token from logits. Start with `sampling`, and see `masks` for constrained decoding."""
