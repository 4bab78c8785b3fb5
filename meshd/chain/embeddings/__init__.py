"""Embeddings and reranking across the room: `spread` decides which replica computes which batch, and `service` carries it out."""
