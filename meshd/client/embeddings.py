"""The requests and answers of `Client.embed` and `Client.rerank`. Pure.

Many texts go in several requests, so that each ends within the client's timeout and the loss of an entry costs only one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

TEXTS_AT_ONCE: Final = 128


class Ranked(NamedTuple):
    """A document's place in the list that was sent, and its score."""

    position: int
    score: float


def embedding_requests(texts: Sequence[str], body: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the request bodies for ``/v1/embeddings``, one for each batch of texts."""
    if isinstance(texts, str):
        raise TypeError("embed() takes a list of texts; put a single one into a list")
    for at in range(0, len(texts), TEXTS_AT_ONCE):
        yield {"truncate": True, **body, "input": list(texts[at : at + TEXTS_AT_ONCE])}


def vectors_in(answer: Mapping[str, Any]) -> list[list[float]]:
    """The vectors of one answer, in the order of its texts."""
    return [entry["embedding"] for entry in answer["data"]]


def ranking_in(answer: Mapping[str, Any]) -> list[Ranked]:
    """The documents of an answer of ``/v1/rerank``, the best first."""
    return [Ranked(entry["index"], entry["relevance_score"]) for entry in answer["results"]]
