"""The commands that ask a model in the terminal: ``ask`` and ``chat``."""
