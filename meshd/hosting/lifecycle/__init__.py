"""Decides which models this node serves, and reconciles the running models with that desired state.

Start with `service.py`, the reconciliation loop. Its decisions come from `wanted.py` and `reconcile.py`.
"""
