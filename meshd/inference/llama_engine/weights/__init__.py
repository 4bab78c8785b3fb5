"""Loads a stage's weights from the model store into RAM or GPUs, or streams them from disk. Start at `interface`."""
