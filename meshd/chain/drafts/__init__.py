"""Speculative decoding: the sources of draft tokens (guesses in the code), and the choice of which to send.

Start with `guesses.py` for the interface of a source, then read `pipeline.py` and its cost model, `pass_costs.py`.
"""
