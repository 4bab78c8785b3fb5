"""Computes the part of llama.cpp's graph that belongs to a stage's layers.

Start at `passes`, then read `runner` for the CPU or `tap` for GPUs.
"""
