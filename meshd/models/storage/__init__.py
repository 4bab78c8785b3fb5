"""The store: the folders of this device's models, and what may be written to them or deleted."""
