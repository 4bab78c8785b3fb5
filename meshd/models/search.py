"""Searches for models by keyword in the local stores, the catalog and the Hugging Face Hub.

To avoid importing the Hub client, the daemon runs ``python -m meshd.models.search``, which reads keywords from stdin
and prints the Hub's results. All calls block.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from meshd.errors import MeshdError
from meshd.models.catalog import CATALOG, row_of
from meshd.models.download.other_stores import found_models
from meshd.models.dtypes import DTYPES
from meshd.models.storage.store import ModelStore
from meshd.models.typed_names import labels, read_typed
from meshd.vocabulary import MB

# A search query may have at most this many characters.
MAX_CHARS: Final = 200


@dataclass(frozen=True, slots=True)
class SearchHit:
    """A search result. ``source`` says where the files are, and ``size_mb`` is the weight size, if known."""

    name: str
    source: str
    size_mb: int | None
    engine: str
    capabilities: Sequence[str]
    stored_as: str = ""  # If meshd's store has the model, it is stored under this name.


def on_device(words: Sequence[str], store: ModelStore) -> Iterator[SearchHit]:
    """Yield the matching models in meshd's store and in other programs' stores."""
    stored = store.models()
    shown = labels((model.name for model in stored), read_typed(store.root))
    for model in stored:
        row, spec = row_of(model.name), model.spec
        usual = ["completion", "vision"] if model.manifest.projector else ["completion"]
        can = [embedder.task] if (embedder := model.embedder) else row.capabilities if row else usual
        if _matches(words, model.name, shown[model.name], row.name if row else "", *can):
            size_mb = _mb(spec.weight_bytes(spec.whole))
            yield SearchHit(shown[model.name], "this device", size_mb, DTYPES[spec.dtype].engine, can, model.name)
    for other in found_models():
        row, usable = row_of(other.name), other.gguf or other.can
        if usable and other.name not in shown and _matches(words, other.name, row.name if row else "", *other.can):
            yield SearchHit(other.name, other.owner, _mb(other.size_bytes), other.engine, other.can)


def in_catalog(words: Sequence[str], *, gguf: bool) -> Iterator[SearchHit]:
    """Yield the matching catalog entries. If ``gguf`` is true, an entry that has both formats is listed as a GGUF."""
    for row in CATALOG:
        if _matches(words, row.name, *row.aliases, row.repository, *row.capabilities):
            engine = "llama" if gguf or not row.checkpoint_mb else "torch"
            yield SearchHit(row.name, "catalog", row.size_mb(gguf=gguf), engine, row.capabilities)


def on_hub(words: Sequence[str]) -> Iterator[SearchHit]:
    """Yield the matching GGUF repositories on the Hub. Raises LocalError."""
    from meshd.models.download.huggingface.hub_search import search_hub  # noqa: PLC0415 - too large for the daemon

    for model in search_hub(words):
        tag, size_bytes = model.weights()
        yield SearchHit(f"{model.id}:{tag}" if tag else model.id, "hub", _mb(size_bytes), "llama", model.capabilities)


def followed_by(first: Sequence[SearchHit], more: Sequence[SearchHit]) -> list[SearchHit]:
    """Return the hits ``first``, followed by the hits of ``more`` whose names are new."""
    names = {hit.name for hit in first}
    return [*first, *(hit for hit in more if hit.name not in names)]


def _matches(words: Sequence[str], *texts: str) -> bool:
    """Whether each word is in one of the texts. Punctuation is ignored, so ``llama-3.2`` finds ``llama3.2``."""
    plain = [re.sub(r"[-_:/]", "", text.lower()) for text in (*words, " ".join(texts))]
    return all(word in plain[-1] for word in plain[:-1])


def _mb(size_bytes: int | None) -> int | None:
    return None if size_bytes is None else -(-size_bytes // MB)


if __name__ == "__main__":
    try:
        sys.stdout.buffer.write(msgspec.json.encode(list(on_hub(sys.stdin.buffer.read().decode().split()))))
    except MeshdError as error:
        sys.exit(error.message)
