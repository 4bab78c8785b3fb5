"""A compiled lazy grammar, and its encoding for `Constraint.lazy_grammar`. This module does no I/O."""

from __future__ import annotations

import zlib
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from meshd.errors import BadFrame
from meshd.inference.engine import MAX_GRAMMAR_BYTES
from meshd.inference.text.reasoning import ReasoningMarkers
from meshd.links.codec import pack, unpack_untrusted

_MAX_UNPACKED_BYTES: Final = 3 * MAX_GRAMMAR_BYTES  # The limit allows for two grammars and the other fields.
_Markup = Annotated[str, Meta(min_length=1, max_length=256)]


class Place(StrEnum):
    """The places where a call can begin: the start of the content, one of the `LazyGrammar.marks`, or another call's end."""

    START = "s"
    MARK = "m"
    AFTER_CALL = "a"


class LazyGrammar(Struct, frozen=True):
    """The Lark grammars ``trigger`` and ``call`` (see `calls.py`), and the ``marks`` at which they are tried in text.

    ``markup`` is as in `AnswerGrammar`, and ``dropped`` lists the schema keywords that are not enforced.
    """

    marks: Annotated[tuple[_Markup, ...], Meta(max_length=16)]
    trigger: str
    call: str
    reasoning: ReasoningMarkers | None = None
    markup: tuple[tuple[int, _Markup], ...] = ()
    dropped: tuple[str, ...] = ()

    def encoded(self) -> bytes:
        """Return the grammar in compressed form, because it accompanies every step from the daemon to its engine."""
        return zlib.compress(pack(self))


def lazy_grammar_untrusted(data: bytes) -> LazyGrammar:
    """Decode the result of `LazyGrammar.encoded`. Raises BadFrame."""
    try:
        return unpack_untrusted(zlib.decompressobj().decompress(data, _MAX_UNPACKED_BYTES), LazyGrammar)
    except zlib.error as error:
        raise BadFrame(f"lazy grammar: {error}") from None
