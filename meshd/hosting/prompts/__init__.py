"""Reports prefill progress, the estimated time left and the causes of prefix cache misses. Start with `watch.py`."""
