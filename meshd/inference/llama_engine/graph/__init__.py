"""Computes the part of llama.cpp's graph that belongs to a stage's layers."""
