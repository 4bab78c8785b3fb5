"""A table of every token's bytes, which lets the daemon detokenize without the text worker. This module does no I/O.

The text worker builds the table once (`worker/encoder.py`). It takes about 12 bytes per token.
"""

from __future__ import annotations

import itertools
from array import array
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

SILENT: Final = 1
"""This flag marks a control token, which is omitted from decoded text."""
MARKUP_ONLY: Final = 2
"""This flag marks a control token for tool calls or reasoning, which is decoded only with ``markup=True``."""
FALLBACK: Final = 4
"""This flag marks a SentencePiece byte-fallback token.

If a sequence of such bytes is invalid UTF-8, each byte is decoded as U+FFFD.
"""


class PackedTokens(Struct, frozen=True):
    """The concatenated bytes of all tokens, with three per-token arrays.

    ``ends`` holds each token's end offset (native 32-bit integers), and ``flags`` its flag byte. ``stripped`` holds one
    byte with the number of leading spaces to remove when the token starts a text.
    """

    data: bytes = b""
    ends: bytes = b""
    flags: bytes = b""
    stripped: bytes = b""


def pack_tokens(pieces: Sequence[bytes], flags: Iterable[int], stripped: Iterable[int]) -> PackedTokens:
    """Build a `PackedTokens` from each token's bytes, flags and number of leading spaces to strip."""
    ends = array("I", itertools.accumulate(map(len, pieces)))
    return PackedTokens(b"".join(pieces), ends.tobytes(), bytes(flags), bytes(stripped))


class PieceTable:
    """Converts token ids to text in the same way as the model's tokenizer. Unknown ids produce no text."""

    def __init__(self, packed: PackedTokens) -> None:
        self._data, self._flags, self._stripped = packed.data, packed.flags, packed.stripped
        self._starts = array("I", bytes(4) + packed.ends)

    def add_markup(self, ids: Iterable[int]) -> None:
        """Flag these control tokens as tool-call or reasoning markup, which `decode` includes on request."""
        flags = bytearray(self._flags)
        for token in ids:
            flags[token] = MARKUP_ONLY
        self._flags = bytes(flags)

    def piece(self, token: int) -> bytes:
        """Return a token's bytes.

        The result is empty for an unknown id, and for a control token that is not tool-call or reasoning markup.
        """
        return self._bytes(token) if 0 <= token < len(self._flags) and self._flags[token] != SILENT else b""

    def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        """Return the text of token ids, as `Text.decode` defines it."""
        flags = self._flags
        hidden = _hidden_flags(markup=markup)
        shown = [token for token in ids if 0 <= token < len(flags) and not flags[token] & hidden]
        runs = itertools.groupby(shown, lambda token: flags[token] == FALLBACK)
        text = "".join(_text(b"".join(map(self._bytes, run)), fallback=fallback) for fallback, run in runs)
        return text.removeprefix(" " * self._stripped[shown[0]]) if shown else ""

    def hidden_text(self, token: int, *, markup: bool = False) -> str:
        """Return the text of a control token that `decode` omits, or an empty string for any other token."""
        is_hidden = 0 <= token < len(self._flags) and self._flags[token] & _hidden_flags(markup=markup)
        return self._bytes(token).decode(errors="replace") if is_hidden else ""

    def _bytes(self, token: int) -> bytes:
        return self._data[self._starts[token] : self._starts[token + 1]]


def _hidden_flags(*, markup: bool) -> int:
    return SILENT if markup else SILENT | MARKUP_ONLY


def _text(data: bytes, *, fallback: bool) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return "\ufffd" * len(data) if fallback else data.decode(errors="replace")
