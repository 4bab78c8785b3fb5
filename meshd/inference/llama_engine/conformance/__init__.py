"""Decides what meshd may do with a llama.cpp other than the pinned one, and whether its results equal the pin's.

`assumptions` lists what meshd relies on, and `verdict` checks it in a child process. `comparison` compares one model's
graph and state format with those of the pinned library.
"""
