"""Decides whether a model fits a room, which nodes hold its layers, and how long its context can be.

The code is pure and deterministic, so every node computes the same plan. Start with `planner.py`, which places several
models, and `assign.py`, which partitions the layers of one.
"""
