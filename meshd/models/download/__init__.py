"""Brings a model from its source into the store (`pull`), and reads the hub and other programs' stores for that."""
