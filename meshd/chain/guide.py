"""Guides: the data beyond `Sampling` that the exit needs for constrained sampling, or to score a prompt. Pure.

A guide travels with each step that draws. It holds the constraint and the whole answer until that exit has replied once, and then
only the new ids, which a speculative step has in `Step.recent` and `Step.guess`. An exit that cannot follow a guide ignores
the step, and the entry sends a lost step again in full.

Released hops drop the fields that they do not know, but pass on a step's history. So a guide travels at the end of the history,
and only the exit must be of a version that reads it.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from meshd.errors import BadFrame
from meshd.inference.engine import Constraint
from meshd.links.codec import Position, TokenId, pack, unpack_untrusted

_MARK: Final = (1 << 31) - 1  # in no vocabulary


class Guide(Struct, frozen=True, array_like=True):
    """A step's instructions to the exit for constrained sampling, or for scoring a prompt.

    ``ids`` continue the answer after its first ``known`` ids. ``constraint`` None: as before. ``targets``: see `Run`.
    """

    constraint: Constraint | None
    known: Position
    ids: tuple[TokenId, ...]
    targets: tuple[TokenId, ...] = ()

    def after(self, earlier: Guide | None) -> Guide | None:
        """Complete this incremental guide from an earlier step's full one; None if the constraint or some ids are missing."""
        constraint = self.constraint or (earlier.constraint if earlier else None)
        before = earlier.ids[: self.known] if earlier else ()
        if constraint is None or len(before) < self.known:
            return None
        return Guide(constraint, 0, before + self.ids, self.targets)

    def as_history(self) -> bytes:
        """Encode the guide as int32 token ids, to travel in a step's history.

        Each holds three bytes, so that it is a valid id. The number of bytes and a mark follow.
        """
        data = pack(self)
        padded = data + bytes(-len(data) % 3)
        words = bytearray(len(padded) // 3 * 4)
        for at in range(3):
            words[at::4] = padded[at::3]
        return bytes(words) + len(data).to_bytes(4, "little") + _MARK.to_bytes(4, "little")


def split_history_untrusted(history: bytes) -> tuple[bytes, Guide | None]:
    """Return the ids of a step's history, and the guide behind them."""
    if int.from_bytes(history[-4:], "little") != _MARK:
        return history, None
    size = int.from_bytes(history[-8:-4], "little")
    start = len(history) - 8 - (size + 2) // 3 * 4
    if start < 0:
        raise BadFrame("guide: longer than the history")
    data = bytearray(history[start:-8])
    del data[3::4]
    return history[:start], unpack_untrusted(data[:size], Guide)
