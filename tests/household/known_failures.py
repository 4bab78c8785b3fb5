"""The violations that today's memory management is known to cause. The change that fixes one deletes its entry."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class KnownFailure:
    """A violation that matches ``pattern``, and what its fix ``needs``. One of ``after``, if any, must have preceded it."""

    needs: str
    pattern: str
    after: tuple[str, ...] = ()


_SPILLING = "replicated caches that spill to disk, and survivors that shed weights"
_ALLOWANCE = "a fixed memory allowance for a spare, instead of a share of another engine's"
_BOUNDED = "a memory budget that covers all processes and follows the machine"

KNOWN_FAILURES = (
    KnownFailure(_SPILLING, r"recomputation: a (replica|spare)"),
    KnownFailure(_SPILLING, r"lost response: .*the nodes that are left", after=("kill", "power cut", "restart")),
    # A survivor has given up context for the lost layers. The room admits that two minutes later, perhaps in the next step.
    KnownFailure(_SPILLING, r"lost response: .*the nodes that are left", after=("takeover",)),
    KnownFailure(_SPILLING, r"healing: .* advertises a context of", after=("takeover",)),
    KnownFailure(_SPILLING, r"healing: .* keeps unused layers"),
    KnownFailure(_ALLOWANCE, r"no spare: .* only other models"),
    KnownFailure(_BOUNDED, r"OOM kill", after=("memory hog",)),
    KnownFailure(_BOUNDED, r"doctor: .* OOM kill"),
)


def known_failure(violation, disturbances):
    """Return the entry for a violation in a step with these disturbances, or None."""
    for known in KNOWN_FAILURES:
        if re.match(known.pattern, str(violation)) and (not known.after or set(known.after) & set(disturbances)):
            return known
    return None
