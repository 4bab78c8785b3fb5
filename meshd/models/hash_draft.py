"""A synthetic draft model for the synthetic test model: ``--draft hash:right=P[,step_ms=T]``."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import Final

from meshd.errors import UsageError

# This parses the value of ``--draft`` into the acceptance percentage and the delay per token.
_NAME: Final = re.compile(r"hash:right=(100|[0-9]{1,2})(?:,step_ms=([0-9]{1,9}(?:\.[0-9]{1,6})?))?")


@dataclass(frozen=True, slots=True)
class HashDraft:
    """A synthetic draft model with an acceptance rate of ``percent``, which sleeps ``step_ms`` per draft token."""

    percent: int
    step_ms: float = 0.0

    def guess(self, position: int, token: int) -> int:
        """Return the draft token for a position at which the synthetic target model samples ``token``."""
        lot = int.from_bytes(hashlib.sha256(b"%d %d" % (position, token)).digest()[:4]) % 100
        return token if lot < self.percent else token ^ 1


def parse_hash_draft(text: str) -> HashDraft:
    """Parse a ``--draft`` value of the form ``hash:right=P[,step_ms=T]``. Raises UsageError."""
    if (match := _NAME.fullmatch(text)) is None:
        raise UsageError(f"--draft {text!r}: hash:right=P[,step_ms=T] with P from 0 to 100 is expected")
    return HashDraft(int(match[1]), float(match[2] or 0.0))
