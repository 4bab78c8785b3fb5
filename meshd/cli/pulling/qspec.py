"""``meshd qspec``: record the reference results that a node's layers are checked against."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Annotated

import typer

from meshd.cli.shared import background
from meshd.cli.shared.common import Json, ModelsDir, StateDir, bars, model_name, state_dir
from meshd.errors import LocalError, ModelRefused
from meshd.inference.engines import engine_of
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.qspec import REFUSED, QspecFile
from meshd.models.hash_model import is_hash_model
from meshd.models.storage import downloads
from meshd.models.trial_launcher import TrialJob, TrialThread


def qspec(
    model: Annotated[str, typer.Argument(help="A name as `meshd models` shows it.")],
    out: Annotated[Path | None, typer.Option("--out", help="Write to this file instead of beside the model.")] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Record a model's qspec again: the reference outputs that a node's layers are verified against."""
    if is_hash_model(model):
        raise LocalError(f"{model} needs no qspec (reference outputs): every node computes them itself")
    store = background.store(state_dir(state), models_dir)
    stored = store.get(model_name(model))
    if not can_record(stored.spec.dtype):
        raise LocalError(
            "the reference outputs (qspec), which verify that nodes compute the model correctly, cannot be recorded"
            " here until its inference engine is installed:"
            f" {engine_of(stored.spec.dtype).missing(stored.spec.dtype)}"
        )
    with bars() as progress, store.qspec_draft(stored.manifest.spec) as draft:
        path = record(stored.path, out, progress, draft=draft)
    found = QspecFile(path, stored.manifest.spec)
    document = {"model": stored.name, "digest": found.digest, "prompts": len(found.golden), "path": str(path)}
    typer.echo(
        json.dumps(document)
        if as_json
        else f"{stored.name}: {len(found.golden)} test prompts and their reference outputs saved in {path}"
    )


def can_record(dtype: str) -> bool:
    """Return whether the engine for this dtype is installed."""
    return engine_of(dtype).installed


def record(
    folder: Path, out: Path | None = None, progress: Progress = lambda *_: None, *, draft: Path | None = None
) -> Path:
    """Record the qspec (the reference outputs for a fixed set of prompts) and return its path.

    A child process runs the model's engine. `progress` is reported in bytes of the model. An interrupted recording
    resumes from the temporary file `draft`. A failure raises LocalError, or ModelRefused if the model is at fault, with
    the child's last line of output.
    """
    size = sum(file.stat().st_size for file in folder.glob("*.safetensors") if file.name != QSPEC_FILE)
    trial = TrialThread(TrialJob(folder, draft, out=out), is_awaited=True)
    try:
        for line in trial.lines():
            if line.stage:
                progress("qspec", line.percent * size // 100, size)
        done = trial.result()
    finally:
        trial.stop()
    # There is nothing to resume after a success, or after a rejection that a retry would repeat.
    if draft is not None and done.status in (0, REFUSED):
        with contextlib.suppress(OSError):
            downloads.discard(draft.parent)
    if done.status != 0:
        kind = ModelRefused if done.status == REFUSED else LocalError
        raise kind(
            f"the model's reference outputs (qspec) were not recorded: {done.last_words or f'exit {done.status}'}"
        )
    progress("qspec", size, size)
    return out if out is not None else folder / QSPEC_FILE
