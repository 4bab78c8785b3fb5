"""Manages the models on this node: which are served, how their weights arrive, and when their layers are loaded.

Start with `hosted_model.py`, the interface that requests use, and then read `lifecycle`, which starts and stops models.
"""
