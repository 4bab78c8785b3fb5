"""Guides: the extra data that the exit stage needs for constrained sampling or prompt scoring.

Every step that samples carries a guide. It holds the constraint and the whole response until that exit stage has
replied once, and then only the new ids (which a speculative step has in `Step.recent` and `Step.guess`). An exit stage
that cannot apply an incremental guide ignores the step, and the entry node resends it in full.

Older releases drop unknown fields, but forward a step's token history. The guide is therefore appended to the history,
and only the exit stage needs to support it. A lazy grammar precedes the history for the same reason, in values that
older exit stages skip because they lie outside every vocabulary.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, structs

from meshd.errors import BadFrame
from meshd.inference.engine import MAX_GRAMMAR_BYTES, Constraint
from meshd.links.codec import Position, TokenId, pack, unpack_untrusted

# This value ends a token history that has an encoded `Guide` appended. It is not a token id in any vocabulary.
_GUIDE_SENTINEL: Final = (1 << 31) - 1
# Each value of an encoded lazy grammar has this most significant byte.
_LAZY_TAG: Final = b"\x7e"


class Guide(Struct, frozen=True, array_like=True):
    """The data that the exit stage needs for constrained sampling or prompt scoring in one step.

    ``ids`` continue the response after its first ``known`` tokens. A ``constraint`` of None keeps the previous one. See
    `Run` for ``targets``.
    """

    constraint: Constraint | None
    known: Position
    ids: tuple[TokenId, ...]
    targets: tuple[TokenId, ...] = ()

    def after(self, earlier: Guide | None) -> Guide | None:
        """Merge this incremental update into the complete guide of an earlier step, and return the result.

        Returns None if the sampling constraint or some token ids are missing.
        """
        constraint = self.constraint or (earlier.constraint if earlier else None)
        before = earlier.ids[: self.known] if earlier else ()
        if constraint is None or len(before) < self.known:
            return None
        return Guide(constraint, 0, before + self.ids, self.targets)

    def as_history(self, ids: bytes = b"") -> bytes:
        """Return a step's packed token history ``ids``, extended by int32 values that encode the guide.

        Each value holds only three bytes of data, so that it passes validation as a token id. The data is followed by
        its length in bytes and by `_GUIDE_SENTINEL`. A lazy grammar begins with its length.
        """
        if self.constraint and (lazy := self.constraint.lazy_grammar):
            return _with_lazy_grammar(self, b"").as_history(
                _words(len(lazy).to_bytes(3, "little") + lazy, _LAZY_TAG) + ids
            )
        data = pack(self)
        return ids + _words(data, b"\0") + len(data).to_bytes(4, "little") + _GUIDE_SENTINEL.to_bytes(4, "little")


def _with_lazy_grammar(guide: Guide, grammar: bytes) -> Guide:
    return structs.replace(
        guide, constraint=guide.constraint and structs.replace(guide.constraint, lazy_grammar=grammar)
    )


def _words(data: bytes, high_byte: bytes) -> bytes:
    padded = data + bytes(-len(data) % 3)
    words = bytearray(high_byte * (len(padded) // 3 * 4))
    for at in range(3):
        words[at::4] = padded[at::3]
    return bytes(words)


def _data(words: bytes) -> bytes:
    data = bytearray(words)
    del data[3::4]
    return bytes(data)


def split_history_untrusted(history: bytes) -> tuple[bytes, Guide | None]:
    """Split a step's history into its token ids and the appended guide, if any."""
    if int.from_bytes(history[-4:], "little") != _GUIDE_SENTINEL:
        return history, None
    size = int.from_bytes(history[-8:-4], "little")
    start = len(history) - 8 - (size + 2) // 3 * 4
    if start < 0:
        raise BadFrame("guide: longer than the history")
    ids, guide = history[:start], unpack_untrusted(_data(history[start:-8])[:size], Guide)
    if ids[3:4] != _LAZY_TAG:
        return ids, guide
    size = int.from_bytes(ids[:3], "little")
    end = 4 + (size + 2) // 3 * 4
    if size > MAX_GRAMMAR_BYTES or end > len(ids):
        raise BadFrame("guide: its lazy grammar is too long")
    return ids[end:], _with_lazy_grammar(guide, _data(ids[4:end])[:size])
