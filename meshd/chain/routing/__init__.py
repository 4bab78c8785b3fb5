"""Route selection: finds candidate routes, and picks one with a multi-armed bandit over measured speeds.

Start with `planner.py` for the interface, and then read `bandit.py`, which implements it.
"""
