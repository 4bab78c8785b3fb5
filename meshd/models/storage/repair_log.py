"""The repair log of a stored model: what was found damaged, and what came of it. One JSON object a line, in the model's folder.

Every process that uses the store appends to it, and the nodes that serve the model follow it. That is how a node learns what
``meshd verify`` has found, and how the command learns the outcome. A disk that takes no more writes only loses the entry.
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
_CAP_BYTES: Final = 1 << 20
_NAMES_SHOWN: Final = 3

Outcome = Literal["damaged", "repairing", "repaired", "unrepaired", "discarded"]


@dataclass(frozen=True, slots=True)
class RepairEvent:
    """One entry of the repair log.

    ``names`` are tensors or files. ``detail`` says where the repair came from, or why there was none. ``t``: wall clock.
    """

    t: float
    outcome: Outcome
    names: tuple[str, ...]
    detail: str = ""

    def text(self, model: str) -> str:
        """The entry as a sentence. `meshd.status.doctor` knows it by the words "damaged on this disk"."""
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
    """Add an entry to the log. One that has grown too large starts afresh."""
    path = folder / LOG_FILE
    with contextlib.suppress(OSError):
        full = path.is_file() and path.stat().st_size > _CAP_BYTES
        with path.open("wb" if full else "ab") as file:
            file.write(f"\n{json.dumps(asdict(entry))}\n".encode())  # a power cut may have left half a line


def read(folder: Path) -> list[RepairEvent]:
    """All entries, oldest first. Lines that are damaged themselves are left out."""
    entries = []
    with contextlib.suppress(OSError):
        for line in (folder / LOG_FILE).read_bytes().splitlines():
            with contextlib.suppress(ValueError, KeyError, TypeError):
                said = json.loads(line)
                entries.append(
                    RepairEvent(float(said["t"]), said["outcome"], tuple(map(str, said["names"])), said["detail"])
                )
    return entries
