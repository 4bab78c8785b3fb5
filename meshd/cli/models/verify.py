"""`meshd verify`, which checks the hashes of this device's stored models and repairs any damage.

Only a running node can fetch from peers. The command therefore records damage in the model's repair log, and waits for
a node that serves the model to repair it. If no node does, the command repairs the model from its original source.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from itertools import dropwhile
from pathlib import Path
from typing import Annotated, Final

import typer

from meshd.cli.pulling.qspec import can_record, record
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, ModelsDir, StateDir, bars, model_name, state_dir
from meshd.errors import LocalError, MeshdError
from meshd.models.files import Progress, disk_errors, drop_page_cache
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.sidecars import sidecars_of
from meshd.models.formats.spec import open_folder
from meshd.models.storage import backup, repair_log
from meshd.models.storage.checksums import CHECKSUMS_FILE, Sha256WithChecksum, repair_checksums
from meshd.models.storage.store import ModelStore
from meshd.models.unfinished.holes import HoleSearch
from meshd.models.unfinished.stored import searching, why_unfinished
from meshd.system.state_folder import holder_of
from meshd.vocabulary import MB, stored_name

REPAIR_START_TIMEOUT_S: Final = 10.0  # The node has this long to start a repair. It checks the repair log every second.
REPAIR_TIMEOUT_S: Final = 3600.0
_POLL_S: Final = 0.1


@dataclass(slots=True)
class ModelCheck:
    """One model's result in `meshd verify --json`.

    `repaired` and `damaged` list the affected tensors and files. `reason` explains why any damage remains.
    """

    name: str
    digest: str
    bytes: int = 0
    repaired: list[str] = field(default_factory=list)
    damaged: list[str] = field(default_factory=list)
    reason: str = ""

    @property
    def state(self) -> str:
        return "damaged" if self.reason else "repaired" if self.repaired else "sound"


def verify(
    model: Annotated[str | None, typer.Argument(help="A name as `meshd models` shows it. Default: all.")] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Verify the hashes of the stored models, and repair them from a peer or their source.

    Exit with 0 if every model is intact or repaired, and with 1 if damage remains.
    """
    folder = state_dir(state)
    store = background.store(folder, models_dir)
    names = store.names() if model is None else [stored_name(store.name_of(model_name(model)))]
    if model is not None and names[0] not in store.names():
        store.get(names[0])  # This raises an error that suggests the closest name.
    reports = []
    for name in names:
        report, path, began = ModelCheck(name, store.digests()[name]), store.folder_of(name), time.time()
        with bars() as progress:
            try:
                _verify(report, store, path, folder, progress)
            except MeshdError as error:
                report.reason = error.message
        done = [e for e in repair_log.read(path) if e.t >= began and e.outcome in ("repaired", "discarded")]
        report.repaired = sorted({part for entry in done for part in entry.names} - set(report.damaged))
        reports.append(report)
        if not as_json:
            for line in dict.fromkeys(entry.text(name) for entry in done):
                typer.echo(line)
            typer.echo(f"{name}: {report.state}, {report.bytes // MB} MB of weights checked")
    if as_json:
        typer.echo(json.dumps({"models": [{**asdict(each), "state": each.state} for each in reports]}, indent=2))
    elif not names:
        typer.echo("no models yet: meshd pull smollm2-135m")
    if left := [each for each in reports if each.reason]:
        raise LocalError("; ".join(_refusal(each) for each in left))


def _refusal(report: ModelCheck) -> str:
    if not report.damaged:
        return f"{report.name} is damaged: {report.reason}"
    text = repair_log.RepairEvent(0.0, "unrepaired", tuple(report.damaged), report.reason).text(report.name)
    return (
        f"{text}. Download the model again with `meshd pull`, or run it in "
        "a room where another device has an intact copy"
    )


def _verify(report: ModelCheck, store: ModelStore, path: Path, state: Path, progress: Progress) -> None:
    """Hash and repair one stored model, and fill in its ``report``. Raises MeshdError if damage is left."""
    from meshd.models.repair import repair_from_source

    with disk_errors(path):
        for file in path.iterdir():
            drop_page_cache(file)
        restored = backup.restore(path, lost_weights=True)
        manifest, stored = verify_small_files(path), open_folder(path)
        tensors = stored.checkpoint.tensors
        report.bytes = sum(tensor.size_bytes for tensor in tensors.values())
        search = HoleSearch()
        totals = {name: Sha256WithChecksum() for name in tensors}
        new_hash = searching(search, lambda tensor: totals[tensor.name])
        report.damaged = damaged_tensors(path, manifest, tensors.values(), progress, new_hash)
        if repair_checksums(path, totals.values(), {record.sha256 for record in manifest.tensors.values()}):
            repair_log.append(path, "repaired", [CHECKSUMS_FILE], "the weights")
        unfinished = why_unfinished(manifest, search, report.damaged)
        if report.damaged:
            found = repair_log.append(path, "damaged", report.damaged)
            if failure := _repair_by_node(path, found, state):
                report.damaged = list(failure.names)
                raise LocalError(failure.detail)
            report.damaged = damaged_tensors(path, manifest, stored.checkpoint.need(report.damaged))
        if report.damaged:
            repair_from_source(path, report.damaged, offline=background.settings(state).offline)
            repair_log.append(path, "repaired", report.damaged, "its source")
            report.damaged = []
        stored.checkpoint.refuse_damaged()
        for sidecar, wanted in sidecars_of(manifest).items():
            if (path / sidecar.file).exists() and not sidecar.is_in(path, wanted):
                report.damaged = [sidecar.file]
                raise LocalError(f"run `meshd restart`, which downloads the {sidecar} again")
    if unfinished:
        raise LocalError(unfinished)
    discarded = any(QSPEC_FILE in entry.names for entry in restored)
    if discarded and can_record(manifest.spec.dtype) and stored.held() == (manifest.spec.whole,):
        with store.qspec_draft(manifest.spec) as draft:
            record(path, progress=progress, draft=draft)


def _repair_by_node(path: Path, found: repair_log.RepairEvent, state: Path) -> repair_log.RepairEvent | None:
    """Wait for the running node to repair the damage ``found``. Return the repair log's entry if it fails."""
    began = time.monotonic()
    while holder_of(state) is not None:
        since = [entry for entry in repair_log.read(path) if entry.t >= found.t]
        answers = list(dropwhile(lambda entry: entry.outcome != "repairing", since))
        if failure := next((entry for entry in answers if entry.outcome == "unrepaired"), None):
            return failure
        repaired = {name for entry in since if entry.outcome == "repaired" for name in entry.names}
        if repaired.issuperset(found.names) or time.monotonic() - began > (
            REPAIR_TIMEOUT_S if answers else REPAIR_START_TIMEOUT_S
        ):
            break
        time.sleep(_POLL_S)
    return None
