"""Handles the images, PDFs and other files attached to chat messages. Start with `blocks.py`."""
