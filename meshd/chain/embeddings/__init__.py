"""Distributed embeddings and reranking. Start with `spread.py`, which assigns batches; `service.py` runs them."""
