"""Downloads a model that is too large for one disk by spreading its layers across the room's devices.

A device that stores layers is a *keeper*, and its layers are its *share*. Start with `download.py`.
"""
