"""The violations that meshd is known to cause. The change that fixes one deletes its entry."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class KnownFailure:
    """A violation that matches ``pattern``, and what its fix ``needs``."""

    needs: str
    pattern: str


KNOWN_FAILURES = (KnownFailure("spares on a node that holds only other models", r"no spare: .* only other models"),)


def known_failure(violation):
    """Return the entry for a violation, or None."""
    return next((known for known in KNOWN_FAILURES if re.match(known.pattern, str(violation))), None)
