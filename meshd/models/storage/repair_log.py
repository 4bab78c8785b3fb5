"""A stored model's repair log, which records detected damage and the outcome of each repair.

The log is a JSON Lines file in the model's folder. Any process that uses the store may append to it, and the nodes that
serve the model follow it. This is how a node learns what ``meshd verify`` found, and how the command learns the
outcome. Write errors only lose the entry.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, Literal

LOG_FILE: Final = "meshd-repairs.jsonl"
# The log is cleared once it exceeds this size.
_CAP_BYTES: Final = 1 << 20
# A message names at most this many damaged tensors or files.
_NAMES_SHOWN: Final = 3

Outcome = Literal["damaged", "repairing", "repaired", "unrepaired", "discarded"]


@dataclass(frozen=True, slots=True)
class RepairEvent:
    """One entry of the repair log.

    ``t`` is the wall-clock time, and ``names`` are tensors or files. ``detail`` says where the repair came from, or why
    it failed.
    """

    t: float
    outcome: Outcome
    names: tuple[str, ...]
    detail: str = ""

    def text(self, model: str) -> str:
        """Format the entry as a sentence. `meshd.status.doctor` matches on the words "damaged on this disk"."""
        what = ", ".join(self.names[:_NAMES_SHOWN])
        if len(self.names) > _NAMES_SHOWN:
            what += f" and {len(self.names) - _NAMES_SHOWN} more"
        ending = {
            "repaired": f"; repaired from {self.detail}",
            "unrepaired": f"; not repaired: {self.detail}",
            "discarded": "; discarded, to be fetched or recorded again",
        }
        return f"{model} was damaged on this disk, in {what}{ending.get(self.outcome, '')}"


def append(folder: Path, outcome: Outcome, names: Iterable[str], detail: str = "") -> RepairEvent:
    """Log an entry and return it."""
    entry = RepairEvent(time.time(), outcome, tuple(sorted(names)), detail)
    write(folder, entry)
    return entry


def write(folder: Path, entry: RepairEvent) -> None:
    """Append an entry to the log, clearing the log first if it has grown too large."""
    path = folder / LOG_FILE
    with contextlib.suppress(OSError):
        full = path.is_file() and path.stat().st_size > _CAP_BYTES
        with path.open("wb" if full else "ab") as file:
            # The leading newline ends any partial line left by a power cut.
            file.write(f"\n{json.dumps(asdict(entry))}\n".encode())


def read(folder: Path) -> list[RepairEvent]:
    """Return all entries, oldest first, skipping corrupt lines."""
    entries = []
    with contextlib.suppress(OSError):
        for line in (folder / LOG_FILE).read_bytes().splitlines():
            with contextlib.suppress(ValueError, KeyError, TypeError):
                document = json.loads(line)
                entries.append(
                    RepairEvent(
                        float(document["t"]),
                        document["outcome"],
                        tuple(map(str, document["names"])),
                        document["detail"],
                    )
                )
    return entries
