"""Streams weights from disk for every forward pass, instead of holding them in memory.

Spares, which are fallback copies of layers (docs/spares.md), run this way. Start at `streamer`. A resident stage
streams some of its weights while a spare needs their memory (`shedding`).
"""
