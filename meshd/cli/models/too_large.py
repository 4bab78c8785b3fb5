"""Lets `meshd run` offer to run a model partly from disk if it exceeds the room's memory."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio
import typer

from meshd.cli.models.choices import size_text
from meshd.errors import DoesNotFit, MeshdError
from meshd.hosting.spares.disk_speed import disk_bytes_per_s
from meshd.models.files import disk_errors
from meshd.models.storage.store import LocalModel
from meshd.planning.spare_plan import MAX_TOKEN_LATENCY_S
from meshd.planning.verdict import Fits, FitsFromDisk, TooLarge
from meshd.system.disk import folder_speed
from meshd.vocabulary import MB


@dataclass(frozen=True, slots=True)
class Overflow:
    """The size of the weights that do not fit in memory, and the seconds that this disk's reads add to each token."""

    size_bytes: int
    token_s: float
    knows_experts: bool = True

    def words(self) -> str:
        experts = "" if self.knows_experts else " (less for a mixture-of-experts model)"
        wait = f"{self.token_s:.1f} s" if self.token_s >= 1 else f"{self.token_s * 1000:.0f} ms"
        return f"{size_text(self.size_bytes / MB)} can stay on the disk, which adds about {wait} to each token{experts}"


def of_model(model: LocalModel, verdict: Fits | TooLarge) -> Overflow | None:
    """Estimate the cost of running a stored model partly from disk.

    Return None unless the model fits that way and this device can run it from its own disk.
    """
    if not isinstance(verdict, FitsFromDisk):
        return None
    bytes_per_s = trio.run(disk_bytes_per_s, model)
    return Overflow(verdict.disk_bytes, verdict.read_bytes / bytes_per_s) if bytes_per_s else None


def of_download(verdict: TooLarge, store: Path) -> Overflow | None:
    """Estimate, from its size alone, the cost of running a GGUF partly from disk.

    Return None unless it fits that way. Raises StoreFull, StateError.
    """
    if not isinstance(verdict, FitsFromDisk):
        return None
    with disk_errors(store):
        bytes_per_s = folder_speed(next(folder for folder in (store, *store.parents) if folder.is_dir()))
    return Overflow(verdict.disk_bytes, verdict.read_bytes / bytes_per_s, knows_experts=False)


def require_consent(name: str, overflow: Overflow | None, refusal: MeshdError) -> None:
    """Ask the user whether to run a model slowly from disk, and raise ``refusal`` unless they agree.

    Without a terminal, the error suggests ``--from-disk``.
    """
    if overflow is None or overflow.token_s > MAX_TOKEN_LATENCY_S:
        raise refusal
    if sys.stdin is None or not sys.stdin.isatty():
        raise DoesNotFit(f"{refusal.message}. With --from-disk, {overflow.words()}")
    with suppress(typer.Abort):
        if typer.confirm(f"{name} is too large for the room's memory. {overflow.words()}. Run it that way?", err=True):
            return
    raise refusal
