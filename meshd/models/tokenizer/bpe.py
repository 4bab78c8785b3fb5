"""Loads a ``tokenizer.json`` with a third of the memory that `Tokenizer.from_str` takes.

That function holds several copies of a BPE model's merges while it parses them: 450 MB for Gemma's, of which 75 MB stay in use.
Here it gets the file without them, and the merges are handed over one by one. The result is the same tokenizer.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from tokenizers import Tokenizer, models

from meshd import system

_OPTIONS: Final = (
    "dropout",
    "unk_token",
    "continuing_subword_prefix",
    "end_of_word_suffix",
    "fuse_unk",
    "byte_fallback",
    "ignore_merges",
)
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_MERGE: Final = msgspec.json.Decoder(tuple[str, str] | str)


def load_tokenizer(data: bytes) -> Any:
    """The tokenizer that ``data`` describes. Raises what the libraries raise, which may be a bare Exception."""
    fields = _FIELDS.decode(data)
    model = _FIELDS.decode(fields.get("model", b"{}"))
    if model.get("type") != msgspec.Raw(b'"BPE"') or "merges" not in model:
        return Tokenizer.from_buffer(data)
    # Added tokens get their ids from the vocabulary, so that must be there.
    tokenizer = Tokenizer.from_buffer(msgspec.json.encode({**fields, "model": {**model, "merges": []}}))
    tokenizer.model = models.BPE()
    system.trim_heap()
    options = {name: msgspec.json.decode(model[name]) for name in _OPTIONS if name in model}
    vocabulary = msgspec.json.decode(model["vocab"], type=dict[str, int])
    merges: Any = _Merges(model["merges"], vocabulary)
    del data, fields, model
    tokenizer.model = models.BPE(vocabulary, merges, **{k: v for k, v in options.items() if v is not None})
    system.trim_heap()
    return tokenizer


class _Merges:
    """The BPE merges as a single-use sequence of pairs, which frees its memory while it is read.

    The library has copied ``vocabulary`` by then.
    """

    def __init__(self, merges: msgspec.Raw, vocabulary: dict[str, int]) -> None:
        self._text = merges
        self._vocabulary = vocabulary

    def __getitem__(self, index: int) -> tuple[str, ...]:
        raise TypeError("merges are read in order")  # the library takes only what has this method

    def __iter__(self) -> Iterator[tuple[str, ...]]:
        self._vocabulary.clear()
        waiting = msgspec.json.decode(self._text, type=list[msgspec.Raw])
        del self._text
        waiting.reverse()
        while waiting:
            merge = _MERGE.decode(waiting.pop())
            if not isinstance(merge, str):
                yield merge
            elif not merge.startswith("#version"):  # the older form, which has lines of ``merges.txt``
                yield tuple(merge.split(" "))
