"""Messages that explain why a node cannot record a model's missing reference outputs (see `NoTrial`)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from meshd.status.documents import TrialObstacle
from meshd.vocabulary import NoTrial

# This reason and remedy are used for any code that is not in the table below.
_UNKNOWN: Final = (
    "its trial run (a test of the model's output) was stopped by an error",
    "fix the cause that `meshd status` shows on that device; the node retries by itself",
)
_REASONS_AND_REMEDIES: Final[Mapping[str, tuple[str, str]]] = {
    NoTrial.DISK_FULL: ("its disk is full", "free disk space on that device; the node retries by itself"),
    NoTrial.REFUSED: (
        "the model has failed its trial run (a test of its output)",
        "import a working copy of the model with `meshd pull`, or stop the model",
    ),
    NoTrial.INCOMPLETE: (
        "a trial run (a test of the model's output) needs the whole model and its engine on one device",
        "start the device that imported the model, or pull it again on any device",
    ),
}


def trial_obstacles(codes: Mapping[str, str], *, is_running: bool) -> list[TrialObstacle]:
    """Explain the `Offer.no_trial` codes, given by node name. ``is_running`` is true while a trial run is in progress.

    Nodes that store only part of the model are listed only if no other node could perform the trial run.
    """
    causes = {name: code for name, code in codes.items() if code != NoTrial.INCOMPLETE}
    shown = causes if causes or is_running else codes
    return [TrialObstacle(name, *_REASONS_AND_REMEDIES.get(code, _UNKNOWN)) for name, code in shown.items()]
