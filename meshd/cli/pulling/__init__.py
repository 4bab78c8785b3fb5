"""The commands that bring a model into the store: ``pull`` and ``qspec``."""
