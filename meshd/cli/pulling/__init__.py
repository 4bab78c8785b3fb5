"""The commands that add a model to the store: `pull` and `qspec`. Start with the module `pull`."""
