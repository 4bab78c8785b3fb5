"""Loads a ``tokenizer.json`` with a third of the memory that `Tokenizer.from_str` takes.

That function holds several copies of a BPE model's merges while it parses them: 450 MB for Gemma, of which 75 MB stay
in use. This module loads the file without its merges, and then passes them to ``tokenizers`` in small batches. The
resulting tokenizer is the same.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import Any, Final

import msgspec
from tokenizers import Tokenizer, models

from meshd import system

# These settings in ``tokenizer.json`` are passed to the BPE model's constructor.
_OPTIONS: Final = (
    "dropout",
    "unk_token",
    "continuing_subword_prefix",
    "end_of_word_suffix",
    "fuse_unk",
    "byte_fallback",
    "ignore_merges",
)
# This decodes a JSON object's keys, and leaves its values unparsed.
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_MERGES: Final = msgspec.json.Decoder(list[tuple[str, str] | str])
# These match the comma after a merge, which is stored either as a pair or as one string.
_AFTER_PAIR: Final = re.compile(rb"(?<=\]),")
_AFTER_LINE: Final = re.compile(rb'(?<="),')
# Merges are decoded in batches of about this size, because larger batches would trigger garbage collection.
_BATCH_BYTES: Final = 4096
# At most this many commas are tried as the end of a batch.
_MAX_SPLIT_ATTEMPTS: Final = 64


def load_tokenizer(data: bytes) -> Any:
    """Load a tokenizer from the bytes of ``tokenizer.json``. Invalid data may raise a bare Exception."""
    fields = _FIELDS.decode(data)
    model = _FIELDS.decode(fields.get("model", b"{}"))
    if model.get("type") != msgspec.Raw(b'"BPE"') or "merges" not in model:
        return Tokenizer.from_buffer(data)
    vocabulary = msgspec.json.decode(model["vocab"], type=dict[str, int])
    outline = {**model, "merges": [], "vocab": _for_added_tokens(vocabulary, fields)}
    tokenizer = Tokenizer.from_buffer(msgspec.json.encode({**fields, "model": outline}))
    tokenizer.model = models.BPE()
    system.trim_heap()
    options = {name: msgspec.json.decode(model[name]) for name in _OPTIONS if name in model}
    merges: Any = _Merges(model["merges"], vocabulary)
    del data, fields, model, outline
    tokenizer.model = models.BPE(vocabulary, merges, **{k: v for k, v in options.items() if v is not None})
    system.trim_heap()
    return tokenizer


def _for_added_tokens(vocabulary: dict[str, int], fields: dict[str, msgspec.Raw]) -> dict[str, int]:
    """Return the part of the vocabulary needed to assign the added tokens' ids, or all of it if any token is new."""
    added = {token["content"] for token in msgspec.json.decode(fields.get("added_tokens", b"[]"))}
    return {text: vocabulary[text] for text in added} if added <= vocabulary.keys() else vocabulary


class _Merges:
    """The BPE merges as a single-use sequence of pairs that are decoded lazily.

    Iterating clears ``vocabulary``, which ``tokenizers`` has copied by then.
    """

    def __init__(self, merges: msgspec.Raw, vocabulary: dict[str, int]) -> None:
        self._text = merges
        self._vocabulary = vocabulary

    def __getitem__(self, index: int) -> tuple[str, ...]:
        raise TypeError("merges are read in order")  # `tokenizers` only accepts objects that define this method.

    def __iter__(self) -> Iterator[tuple[str, ...]]:
        return chain.from_iterable(self._batches())

    def _batches(self) -> Iterator[Sequence[tuple[str, ...]]]:
        self._vocabulary.clear()
        text = bytes(self._text)
        del self._text
        commas = _AFTER_PAIR if re.match(rb"\[\s*\[", text) else _AFTER_LINE
        start = 1
        while start < len(text):
            batch, start = _batch_at(text, start, commas)
            if batch and isinstance(batch[0], str):  # The older format stores each merge as a line of ``merges.txt``.
                batch = [tuple(line.split(" ")) for line in batch if not line.startswith("#version")]
            yield batch


def _batch_at(text: bytes, start: int, commas: re.Pattern[bytes]) -> tuple[list[Any], int]:
    """Decode a batch of merges from the JSON list ``text``, and return it with the next batch's offset.

    Splitting at a comma inside a merge gives invalid JSON, in which case the next comma is tried.
    """
    for comma in islice(commas.finditer(text, start + _BATCH_BYTES), _MAX_SPLIT_ATTEMPTS):
        with suppress(msgspec.DecodeError):
            return _MERGES.decode(b"[%b]" % text[start : comma.start()]), comma.end()
    return _MERGES.decode(b"[" + text[start:]), len(text)
