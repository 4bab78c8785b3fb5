"""Infers a model's reasoning tags and tool-call format from its chat template. Start with `learning`.

The idea of rendering synthetic messages and comparing the results comes from llama.cpp's auto-parser.
"""
