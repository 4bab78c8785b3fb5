"""Measures how fast this node can read a model's layers from its disk."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.inference.engines import why_not_from_disk
from meshd.models.side_files import is_side_file
from meshd.models.storage.store import LocalModel
from meshd.planning.spare_plan import slowest_bytes_per_s
from meshd.system.disk import read_speed

TEST_MODEL_BYTES_PER_S: Final = 500e6  # The synthetic test model has no files to measure, so this speed is assumed.
# A slow disk is measured again with exponential backoff. These are the initial and maximum delays.
REMEASURE_BACKOFF_S: Final = (
    30.0,
    3600.0,
)


@dataclass(slots=True)
class _Speed:
    """A disk's highest measured speed, and the time of its next measurement."""

    bytes_per_s: float = 0.0
    again_at: float = -math.inf
    pause_s: float = REMEASURE_BACKOFF_S[0]

    def note(self, bytes_per_s: float, now: float) -> None:
        self.bytes_per_s = max(self.bytes_per_s, bytes_per_s)
        if bytes_per_s:
            self.again_at = now + self.pause_s
            self.pause_s = min(2 * self.pause_s, REMEASURE_BACKOFF_S[1])


_measured: Final[defaultdict[Path, _Speed]] = defaultdict(_Speed)  # The keys are model folders.


async def disk_bytes_per_s(local: LocalModel) -> float:
    """Return the read speed of the model's weights, or 0 if none are stored or they cannot run from disk.

    A disk that seems too slow is measured again periodically, because it may only have been busy.
    """
    if local.rehearsal is not None:
        return TEST_MODEL_BYTES_PER_S
    folder = local.folder
    if folder is None or local.embedder is not None or why_not_from_disk(local.spec):
        return 0.0
    speed = _measured[folder]
    is_slow = speed.bytes_per_s < slowest_bytes_per_s(local.spec, local.spec.whole)
    if is_slow and trio.current_time() >= speed.again_at:
        with contextlib.suppress(OSError):  # The next load from this disk reports the error.
            speed.note(await trio.to_thread.run_sync(_measure, folder), trio.current_time())
    return speed.bytes_per_s


def _measure(folder: Path) -> float:
    return read_speed(sorted(path for path in folder.glob("*.safetensors") if not is_side_file(path.name)))
