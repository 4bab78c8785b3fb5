"""Builds the requests and parses the responses of `Client.embed` and `Client.rerank`. This module does no I/O.

Texts are sent in batches, so that each request finishes within the timeout and a node failure loses only one batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

# One embedding request carries at most this many texts.
TEXTS_AT_ONCE: Final = 128


class Ranked(NamedTuple):
    """A document's index in the request, and its relevance score."""

    position: int
    score: float


def embedding_requests(texts: Sequence[str], body: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the request bodies for ``/v1/embeddings``, one for each batch of texts."""
    if isinstance(texts, str):
        raise TypeError("embed() takes a list of texts; put a single one into a list")
    for at in range(0, len(texts), TEXTS_AT_ONCE):
        yield {"truncate": True, **body, "input": list(texts[at : at + TEXTS_AT_ONCE])}


def vectors_in(answer: Mapping[str, Any]) -> list[list[float]]:
    """Return the vectors in an embedding response, in input order."""
    return [entry["embedding"] for entry in answer["data"]]


def ranking_in(answer: Mapping[str, Any]) -> list[Ranked]:
    """Return the results of a ``/v1/rerank`` response, best first."""
    return [Ranked(entry["index"], entry["relevance_score"]) for entry in answer["results"]]
