"""The violations that today's memory management is known to cause. The change that fixes one deletes its entry."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class KnownFailure:
    """A violation that matches ``pattern``, and what its fix ``needs``. One of ``after``, if any, must have preceded it."""

    needs: str
    pattern: str
    after: tuple[str, ...] = ()


_BESIDE_OTHERS = "spares on a node that holds only other models"
_SHEDDING = "an upgrade of the released neighbour, which gives up context for a lost node's layers"
_HEDGE = "a hedge that restores a waiting chat, even if recomputing it is faster"

KNOWN_FAILURES = (
    KnownFailure(_SHEDDING, r"lost response: .*the nodes that are left", after=("takeover by the release",)),
    KnownFailure(_SHEDDING, r"healing: .* advertises a context of", after=("takeover by the release",)),
    KnownFailure(_BESIDE_OTHERS, r"no spare: .* only other models"),
    KnownFailure(_HEDGE, r"recomputation: a replica .* \(slow\)"),
)


def known_failure(violation, disturbances):
    """Return the entry for a violation in a step with these disturbances, or None."""
    for known in KNOWN_FAILURES:
        if re.match(known.pattern, str(violation)) and (not known.after or set(known.after) & set(disturbances)):
            return known
    return None
