"""The life of a model on this node: whether it is served, how its weights come, and when its layers are loaded."""
