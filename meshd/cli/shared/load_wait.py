"""Progress messages and timeouts for commands that wait for a model to load. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from msgspec import UNSET

from meshd.inference.load_progress import LOADED
from meshd.planning.first_answer import TRIAL_RUN
from meshd.planning.settings import ELECTION_S
from meshd.status.coverage import format_ranges
from meshd.status.documents import HiveDocument, ListedEntry, OwnModel
from meshd.status.model import ModelState, ReasonCode

# A command waits this long before reporting that a model cannot be loaded, so that all nodes can report whether they
# can host it.
REPORTS_S: Final = 8.0
# Loading a model times out after this long without progress. That is enough to load one layer of a large model from a
# memory card.
STALL_S: Final = 900.0
# This is the timeout for a download or for running responses. It can be long, because the node detects their stalls.
DOWNLOAD_S: Final = 24 * 3600.0


@dataclass(frozen=True, slots=True)
class Waiting:
    """The stage and progress of a model that is not ready yet.

    `percent` is None if unknown. If nothing changes for `patience_s` seconds, the command fails with `error`.
    """

    stage: str
    percent: int | None
    patience_s: float
    error: str
    lacks_memory: bool = False  # This is true if the room has too little memory even though no device is offline.
    # This fraction shows finer progress than `percent`, because one percent of a large model can take longer than the
    # timeout.
    share: float = 0.0


def waiting_for(own: OwnModel, hive: HiveDocument | None) -> Waiting | None:
    """Return the stage, progress and timeout of a model that a node is loading, or None once it is ready.

    `hive` is the model's layer coverage, or None until the node knows the model.
    """
    if hive is not None and (hive.is_whole or hive.runs_from_disk):
        return None
    all_is_arriving = hive is not None and bool(hive.arriving) and not hive.absent
    if own.state.is_halted and not all_is_arriving:
        return Waiting("starting", None, 0.0, f"{own.model} cannot be loaded: {own.reason}")
    if hive is not None and hive.arriving and not own.pull:
        return _on_trial(own.model, hive) or _loading(own, hive)
    if own.pull or own.reason_code == ReasonCode.FETCHING:
        stage = own.pull.stage if own.pull else "download"
        percent = round(100 * own.pull.progress) if own.pull else None
        return Waiting(stage, percent, DOWNLOAD_S, f"{own.model} is still being downloaded")
    if hive is None or own.state.is_on_its_way:
        return Waiting("starting", None, STALL_S, _stalled(own.model))
    return Waiting("starting", None, ELECTION_S, _unassigned_error(own, hive))


def _loading(own: OwnModel, hive: HiveDocument) -> Waiting:
    if own.reason_code == ReasonCode.WAITING:
        return Waiting(own.reason, None, DOWNLOAD_S, f"{own.model} is still {own.reason}")
    return Waiting("loading", _percent(hive.loaded_share), STALL_S, _stalled(own.model), share=hive.loaded_share)


def _on_trial(name: str, hive: HiveDocument | None) -> Waiting | None:
    """Return the progress of a loaded model that is still waiting for its first test (the trial run), or None."""
    if hive is None or not hive.arriving or hive.absent:
        return None
    if any(arrival.progress < LOADED for arrival in hive.arriving):
        return None
    if hive.no_trial and not hive.trial:
        obstacle = hive.no_trial[0]
        return Waiting(obstacle.text, None, STALL_S, f"{obstacle.text}: {obstacle.remedy}")
    if hive.trial is UNSET:
        return None
    return Waiting(TRIAL_RUN, _percent(hive.trial), STALL_S, _stalled(name))


def _unassigned_error(own: OwnModel, hive: HiveDocument) -> str:
    """Return the error message for layers that no node can load."""
    missing = f"no node can load layers {format_ranges(hive.absent)} of {own.model}"
    if own.reason:
        missing += f" ({own.reason})"
    remedy = "`meshd invite` adds a device's memory, and `meshd run` offers models that fit"
    if hive.gone:
        remedy = f"{hive.gone.text}: {hive.gone.remedy}. Otherwise {remedy}"
    if own.state == ModelState.DRAINING:
        remedy = "`meshd resume` lets this node accept requests again"
    return f"{missing}: {remedy}"


def waiting_for_listed(row: ListedEntry, own: OwnModel | None, hive: HiveDocument | None) -> Waiting | None:
    """Return the stage, progress and timeout of a model on the model list, or None once it is ready.

    This node may hold none of the model's layers, or may still be serving its previous version.
    """
    if row.state == ModelState.READY:
        return None
    if row.state.is_halted:
        return _halted(row)
    if on_trial := _on_trial(row.name, hive):
        return on_trial
    share = row.progress or 0.0
    percent = _percent(share)
    if row.digest is None or row.reason:
        stage = row.reason or row.stage or "download"
        return Waiting(stage, percent or None, DOWNLOAD_S, f"{row.name} is still being fetched")
    is_observer = own is not None and own.digest == row.digest and own.state == ModelState.OBSERVER
    if own and hive and is_observer and not hive.loading:
        waiting = waiting_for(own, hive)
        if waiting is not None:
            others = "".join(f". {node.name} is not used: {node.reason}" for node in row.left_out)
            return replace(waiting, patience_s=max(waiting.patience_s, 2 * ELECTION_S), error=waiting.error + others)
    return Waiting("loading" if percent else "starting", percent or None, STALL_S, _stalled(row.name), share=share)


def _halted(row: ListedEntry) -> Waiting:
    error = f"{row.name} cannot be loaded: {row.reason}"
    if row.digest is None:  # The download failed, so the model was never added to the model list.
        return Waiting("starting", None, 0.0, error)
    stays = f"The model loads automatically once that is fixed, unless you run `meshd stop {row.name} --room`"
    lacks_memory = row.reason_code == ReasonCode.ROOM_TOO_SMALL and not row.gone
    return Waiting("starting", None, REPORTS_S, f"{error}. {stays}", lacks_memory)


def awaited(name: str, row: ListedEntry | None, hive: HiveDocument | None) -> str:
    """Return a message that explains why a request for a model is delayed, or "" if no reason is known."""
    if hive is None or not hive.missing:
        starts = row is not None and row.state.is_on_its_way
        return f"the devices are starting {name}" if starts else ""
    if hive.runs_from_disk:
        return f"layers {format_ranges(hive.missing)} of {name} run from a disk"
    parts = [f"layers {arrival.layers} of {name} are {arrival.words()}" for arrival in hive.arriving]
    if hive.idle:
        parts.append(f"freeing memory for {name}")
    elif hive.absent:
        parts.append(f"no device has loaded layers {format_ranges(hive.absent)} of {name} yet")
    if hive.gone:
        parts.append(f"{', '.join(hive.gone.names)} held those layers, and went offline")
    return "; ".join(parts)


def _percent(share: float) -> int:
    """Convert a fraction to a percentage, capped at 99 because 100 is reserved for a model that is ready."""
    return min(round(100 * share), 99)


def _stalled(name: str) -> str:
    return f"{name} has made no progress for {STALL_S / 60:g} minutes: `meshd doctor` looks for the cause"
