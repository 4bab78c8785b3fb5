"""The text generation routes. Start with `openai.py` or `chain_api.py`, which both stream through `answer.py`."""
