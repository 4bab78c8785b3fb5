"""Learns from a chat template how its model writes thoughts and tool calls.

The idea to render made-up messages and compare them comes from llama.cpp's auto-parser.
"""
