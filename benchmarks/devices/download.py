"""A pull from a hub on loopback, with and without 5 ms more for each file that is closed, as a virus scanner takes them.

The delay is charged when a file of the store is opened, because Python reports that for every kind of call. The runs take turns.
``DOWNLOAD_MB`` (2048) is the model's size, and twice that must be free in the temporary folder. ``DOWNLOAD_ROUNDS`` is 3.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks.rigs.random_gguf import write_random_gguf
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.models.download.hub_server import Hub

CLOSE_S = 0.005
_EMBEDDING_MB = 211
_LAYER_MB = 54


class _Scanner:
    """Delays whoever opens a file in ``folder``."""

    def __init__(self, folder: str, delay_s: float) -> None:
        self._folder = folder
        self._delay_s = delay_s
        self.closes = 0
        sys.addaudithook(self._hear)

    def _hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or not str(arguments[0]).startswith(self._folder):
            return
        is_heard_twice = sys._getframe(1).f_code.co_name == "open_movable"
        if not is_heard_twice:
            self.closes += 1
            time.sleep(self._delay_s)


def _pull(hub: Hub, delay_s: float) -> tuple[float, int]:
    """Return its seconds, and how many files it closed."""
    with tempfile.TemporaryDirectory() as state:
        scanner = _Scanner(state, delay_s)
        began = time.perf_counter()
        pull("org/name:Q4_K_M", ModelStore.under(Path(state)), endpoint=hub.endpoint, quantised=True)
        return time.perf_counter() - began, scanner.closes


def run() -> None:
    recorder = Recorder("download")
    layers = max(1, round((int(os.environ.get("DOWNLOAD_MB", "2048")) - _EMBEDDING_MB) / _LAYER_MB))
    with tempfile.TemporaryDirectory() as folder, Hub(Path(folder)).running() as hub:
        size_mb = write_random_gguf(hub.folder / "some-Q4_K_M.gguf", layers).stat().st_size / MB
        _pull(hub, 0.0)  # imports, and the hub's own hash
        ratios = []
        for _ in range(int(os.environ.get("DOWNLOAD_ROUNDS", "3"))):
            plain_s, _ = _pull(hub, 0.0)
            delayed_s, closes = _pull(hub, CLOSE_S)
            ratios.append(plain_s / delayed_s)
            recorder.row(size_mb=size_mb, plain_s=plain_s, delayed_s=delayed_s, closes=closes)
        recorder.row(size_mb=size_mb, ratio=statistics.median(ratios))
