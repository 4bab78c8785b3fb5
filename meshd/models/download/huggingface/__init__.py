"""The client for the Hugging Face Hub and its mirrors. Start with `hub.py`."""
