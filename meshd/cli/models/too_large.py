"""A model somewhat larger than its room: ``meshd run`` says how slow it is with the rest on a disk, and asks."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio
import typer

from meshd.cli.models.choices import size_text
from meshd.errors import DoesNotFit, MeshdError
from meshd.hosting.spares.disk_speed import disk_bytes_per_s
from meshd.models.files import disk_errors
from meshd.models.sizes.experts import read_bytes
from meshd.models.storage.store import LocalModel
from meshd.planning import forecast
from meshd.planning.settings import ElectionSettings
from meshd.planning.spare_plan import SLOWEST_TOKEN_S
from meshd.system.disk import folder_speed
from meshd.vocabulary import MB

_MOST_ROOMS: Final = 2  # a larger download is not suggested


@dataclass(frozen=True, slots=True)
class Overflow:
    """The weights that no memory holds, and the time that a token waits for this device's disk to read its part of them."""

    size_bytes: int
    token_s: float
    knows_experts: bool = True

    def words(self) -> str:
        experts = "" if self.knows_experts else " (less if the model has experts)"
        wait = f"{self.token_s:.1f} s" if self.token_s >= 1 else f"{self.token_s * 1000:.0f} ms"
        return f"{size_text(self.size_bytes / MB)} can stay on the disk, which adds about {wait} to each token{experts}"


def of_model(model: LocalModel, capacities_mb: Sequence[float], settings: ElectionSettings) -> Overflow | None:
    """None if no layer fits, if all do, or if this device cannot run the model from its disk."""
    spec = model.spec
    gaps = forecast.plan(spec, capacities_mb, settings).missing
    if not gaps or spec.whole in gaps:
        return None
    bytes_per_s = trio.run(disk_bytes_per_s, model)
    if not bytes_per_s:
        return None
    return Overflow(sum(map(spec.weight_bytes, gaps)), sum(read_bytes(spec, gap) for gap in gaps) / bytes_per_s)


def of_download(size_bytes: int, room_mb: int, store: Path) -> Overflow | None:
    """Of a GGUF of which only the size is known. None if it is far too large. Raises StoreFull, StateError."""
    if size_bytes > _MOST_ROOMS * room_mb * MB:
        return None
    short_bytes = size_bytes - room_mb * MB
    with disk_errors(store):
        bytes_per_s = folder_speed(next(folder for folder in (store, *store.parents) if folder.is_dir()))
    return Overflow(short_bytes, short_bytes / bytes_per_s, knows_experts=False)


def require_consent(name: str, overflow: Overflow | None, refusal: MeshdError) -> None:
    """Return if the user takes the slow model. Else raise ``refusal``, with the offer where nobody can be asked."""
    if overflow is None or overflow.token_s > SLOWEST_TOKEN_S:
        raise refusal
    if sys.stdin is None or not sys.stdin.isatty():
        raise DoesNotFit(f"{refusal.message}. With --from-disk, {overflow.words()}")
    with suppress(typer.Abort):
        if typer.confirm(f"{name} is too large for the room's memory. {overflow.words()}. Run it so?", err=True):
            return
    raise refusal
