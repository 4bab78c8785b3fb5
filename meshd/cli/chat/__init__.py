"""The commands that prompt a model from the terminal: `ask` and `chat`. Start with the module `ask`."""
