"""Orders builds of meshd by version, and builds of one version by the time of their commit.

A wheel carries that time in its metadata, so the hash that identifies a build does not depend on it. `setup.py` uses
this module, which therefore imports only the standard library.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, Protocol

from meshd.install.bootstrap import output_of

# This file in a wheel's dist-info folder holds the Unix time of the commit.
COMMIT_TIME_FILE: Final = "commit_time"


class DatedBuild(Protocol):
    """A build of meshd. ``dated`` is the Unix time of its commit, or 0 if that is unknown."""

    @property
    def version(self) -> str: ...

    @property
    def dated(self) -> int: ...


def is_older(build: DatedBuild, than: DatedBuild) -> bool:
    """Return whether ``build`` has the earlier version. Commit times break a tie, if both are known."""
    ours, theirs = _order(build.version), _order(than.version)
    return ours < theirs or (ours == theirs and 0 < build.dated < than.dated)


def commit_time(checkout: Path) -> int:
    """Return the Unix time of a checkout's last commit, or 0 if git cannot tell."""
    if not (checkout / ".git").exists():
        return 0
    log = ("log", "-1", "--no-show-signature", "--format=%ct")
    return parse_commit_time(output_of("git", "--git-dir", checkout / ".git", *log) or "")


def parse_commit_time(text: str) -> int:
    """Return the Unix time in ``text``, or 0 if there is none."""
    return int(text) if re.fullmatch(r"[0-9]{1,12}", text) else 0


def _order(version: str) -> tuple[list[int], int, int]:
    release, phase, number = re.findall(r"(\d+(?:\.\d+)*)\.?([a-z]*)(\d*)", version)[0]
    numbers = [int(part) for part in re.sub(r"(\.0)+$", "", release).split(".")]
    return numbers, {"dev": -4, "a": -3, "b": -2, "rc": -1, "post": 1}.get(phase, 0), int(number or 0)
