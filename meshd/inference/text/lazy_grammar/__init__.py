"""Builds the lazy grammar for ``tool_choice: auto``, which leaves text free and applies once the model begins a call.

A forced call (`text/grammar.py`) has one spelling, which meshd chooses. Here the model chooses, so the grammar accepts
its own notation, its whitespace and any order of arguments. `worker/decoding/call_checker.py` applies the grammar.
"""
