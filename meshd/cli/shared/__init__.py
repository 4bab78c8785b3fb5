"""Helpers that the commands share to find, start, query and wait for a node, and to print output.

Start with `common` for options and output, and `reach` for choosing the node to talk to.
"""
