"""Records a model's qspec: ``python -m meshd.inference.worker.record_qspec FOLDER [--out FILE] [--draft FILE]``.

It runs separately, so the process that pulls a model need not import torch. The golden prompts go through the model in float32,
read from the folder's files with no more than one large layer, or a few small ones, in memory; the result is renamed into place
when it is whole. On one device two recordings are equal byte for byte; other devices may differ in the last bits of a float
(measured: 3e-6), far below what a probe allows. With ``--draft`` an interrupted recording leaves that file, and the next one
resumes from its last whole layer. A quantised model is then run as it is served, to measure its noise.

stdout: a line ``DONE TOTAL`` for each layer that was computed. stderr: one line, if it failed. Exit 0 or 1.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import numpy as np

from meshd import system
from meshd.dtypes import GGUF
from meshd.errors import MeshdError, ModelRefused
from meshd.inference.engines import engine_of
from meshd.inference.worker.rows import row_bytes
from meshd.inference.worker.stage import Array, Item, Stage
from meshd.models import backup
from meshd.models.checkpoint import JSON_CAP_BYTES, QSPEC_FILE, parse_json_untrusted, read_capped
from meshd.models.files import FileLock, disk_errors
from meshd.models.gguf.embedder import embedder_in
from meshd.models.manifest import read_manifest
from meshd.models.qspec import QspecWriter, golden_prompts
from meshd.vocabulary import LayerRange, ModelSpec

_LOCK_WAIT_S: Final = 600.0  # an interrupted recording first finishes its current layer
_OWN_PROMPTS, _DRIFT_PROMPTS = 2, 6  # a single layer's noise is nearly the same for all prompts
_NICE: Final = 5  # serving takes priority


def record(
    folder: Path,
    out: Path | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
    draft: Path | None = None,
) -> Path:
    """Write the qspec of the model in ``folder`` (which has a manifest) to ``out``, by default beside the model. ``draft``: where
    it is written before that, on the same disk."""
    out = out or folder / QSPEC_FILE
    manifest = read_manifest(folder)
    if manifest.missing_files:
        raise ModelRefused(f"{folder} lacks {manifest.missing_files[0]}: a qspec needs every layer")
    spec = manifest.spec
    path = draft or out.with_name(f".{out.name}.{os.getpid()}")
    notes = path.with_name(f"{path.name}.notes")
    prompts = golden_prompts(spec.vocab_size, _meaningful(folder, spec))
    whole = False
    try:
        with disk_errors(out.parent), FileLock(notes).held(_LOCK_WAIT_S):
            recording, quantised = Recording(QspecWriter(path, spec, prompts), notes, len(prompts)), spec.dtype in GGUF
            total = spec.num_layers * (2 if quantised else 1)
            if (embedder := embedder_in(folder)) is not None:
                from meshd.inference.llama_engine.embedder import record_pooled  # noqa: PLC0415  # of an extra

                record_pooled(recording.writer, prompts, folder, embedder)
            elif manifest.survey is not None and not manifest.survey.stride:
                _fill_uncut(recording.writer, prompts, folder, spec, lambda part: progress(int(part * total), total))
            else:
                _fill(recording, prompts, folder, spec, lambda done: progress(done, total))
                if quantised:
                    _measure_noise(recording, folder, spec, lambda done: progress(spec.num_layers + done, total))
            system.flush(path)
            with backup.changing(out.parent):
                system.replace(path, out)
            whole = True
    finally:
        if whole or draft is None:
            path.unlink(missing_ok=True)
            notes.unlink(missing_ok=True)
    return out


class Recording:
    """A resumable qspec recording.

    ``notes`` holds the SHA-256 of each written boundary: the process may die at any time, and a power cut may lose writes.
    """

    def __init__(self, writer: QspecWriter, notes: Path, prompts: int) -> None:
        self.writer = writer
        self._notes = notes
        self._prompts = range(prompts)
        noted = notes.read_text("ascii", "replace").split()
        self.boundaries = next((at for at, hashed in enumerate(noted) if self._hash(at) != hashed), len(noted))
        notes.write_text("".join(f"{hashed}\n" for hashed in noted[: self.boundaries]))

    def rows(self, boundary: int, hidden_size: int) -> list[Array]:
        """Return the recorded input of layer ``boundary``."""
        written = (bytearray(self.writer.rows(number, boundary)) for number in self._prompts)  # writable
        return [np.frombuffer(data, dtype="<f4").reshape(-1, hidden_size) for data in written]

    def put(self, boundary: int, rows: list[Array]) -> None:
        for number, part in enumerate(rows):
            if not np.isfinite(part).all():
                raise ModelRefused(f"the model's own residual before layer {boundary} is not finite")
            self.writer.residual(number, boundary, row_bytes(part))
        if boundary == self.boundaries:
            self.boundaries += 1
            with self._notes.open("a") as file:
                file.write(f"{self._hash(boundary)}\n")

    def _hash(self, boundary: int) -> str:
        total = hashlib.sha256()
        for number in self._prompts:
            total.update(self.writer.rows(number, boundary))
        return total.hexdigest()


def _fill(
    recording: Recording,
    prompts: tuple[tuple[int, ...], ...],
    folder: Path,
    spec: ModelSpec,
    progress: Callable[[int], None],
) -> None:
    # always recompute the last layer, to get the head with it
    begin = min(max(recording.boundaries - 1, 0), spec.num_layers - 1)
    rows = recording.rows(begin, spec.hidden_size) if recording.boundaries else []
    if begin:
        progress(begin)
    for stage in _float32_stages(folder, spec, begin):
        held = stage.layers
        if not rows:
            rows = [stage.embed(np.array(ids)) for ids in prompts]
            recording.put(0, rows)
        for layer in range(held.start, held.end):
            here = LayerRange(layer, layer + 1)
            items = [Item(stage.state(here), 0, len(part), len(part), len(part), part) for part in rows]
            rows = stage.step(here, items, logits=False)
            recording.put(here.end, rows)
            progress(here.end)
        if held.end == spec.num_layers:
            for number, part in enumerate(rows):
                _put_ends(recording.writer, number, stage.lm_head(part))


def _fill_uncut(
    writer: QspecWriter,
    prompts: tuple[tuple[int, ...], ...],
    folder: Path,
    spec: ModelSpec,
    progress: Callable[[float], None],
) -> None:
    """Record only the last boundary of a model that runs only whole. Its weights in float32 would not fit, so only its attention
    is exact. Any such change makes the activations round otherwise, as another device does, and that gives the noise."""
    ids, recorded = [np.array(prompt) for prompt in prompts], []
    for stage in _float32_stages(folder, spec, 0):
        for number, prompt in enumerate(ids):
            recorded.append(rows := stage.forward(spec.whole, prompt))
            if not np.isfinite(rows).all():
                raise ModelRefused("the model's own result is not finite")
            writer.residual(number, spec.num_layers, row_bytes(rows))
            _put_ends(writer, number, stage.lm_head(rows))
            progress(len(recorded) / (len(ids) + _DRIFT_PROMPTS))
    for stage in importlib.import_module(engine_of(spec.dtype).stages).quantised_stages(folder, spec):
        served = [stage.forward(spec.whole, prompt) for prompt in ids[:_DRIFT_PROMPTS]]
        noise = [*[0.0] * (spec.num_layers - 1), np.quantile(_distances(served, recorded), 0.75)]
        writer.noise(noise, noise)
    progress(1.0)


def _measure_noise(recording: Recording, folder: Path, spec: ModelSpec, progress: Callable[[int], None]) -> None:
    """Measure how far correct rows deviate from the recorded ones (`admission.qspec.Noise`)."""
    own: list[float] = []
    drift: list[float] = []
    recorded = recording.rows(0, spec.hidden_size)
    drifting = recorded[:_DRIFT_PROMPTS]
    for stage in importlib.import_module(engine_of(spec.dtype).stages).quantised_stages(folder, spec):
        for layer in range(stage.layers.start, stage.layers.end):
            here = LayerRange(layer, layer + 1)
            fresh = [stage.forward(here, rows) for rows in recorded[:_OWN_PROMPTS]]
            drifting = [stage.forward(here, rows) for rows in drifting]
            recorded = recording.rows(here.end, spec.hidden_size)
            own.append(np.median(_distances(fresh, recorded)))
            drift.append(np.quantile(_distances(drifting, recorded), 0.75))  # other experts cause a long tail
            progress(here.end)
    recording.writer.noise(own, drift)


def _distances(got: list[Array], wanted: list[Array]) -> Array:
    """Return relative errors over each prompt's second half, because probes compare the last rows."""
    ours, theirs = (np.concatenate([rows[len(rows) // 2 :] for rows in side[: len(got)]]) for side in (got, wanted))
    return np.linalg.norm(ours - theirs, axis=1) / np.maximum(np.linalg.norm(theirs, axis=1), 1e-30)


def _float32_stages(folder: Path, spec: ModelSpec, start: int) -> Iterator[Stage]:
    """All layers from ``start``, a few at a time, by the engine of the model's dtype."""
    found: Iterator[Stage] = importlib.import_module(engine_of(spec.dtype).stages).float32_stages(folder, spec, start)
    return found


def _put_ends(writer: QspecWriter, prompt: int, logits: Array) -> None:
    best = np.partition(logits, -2)[:, -2:]
    writer.ends(prompt, logits.argmax(-1).tolist(), (best[:, 1] - best[:, 0]).tolist())


def _meaningful(folder: Path, spec: ModelSpec) -> frozenset[int]:
    """Ids that stand for something other than text."""
    found = set(spec.eos_ids) | ({spec.bos_id} if spec.bos_id is not None else set())
    with contextlib.suppress(ModelRefused):
        tokenizer = parse_json_untrusted(read_capped(folder / "tokenizer.json", JSON_CAP_BYTES), "tokenizer.json")
        added = tokenizer.get("added_tokens")
        found |= {token["id"] for token in added or () if isinstance(token, dict) and type(token.get("id")) is int}
    return frozenset(found)


def main(arguments: list[str]) -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="record_qspec")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--draft", type=Path)
    given = parser.parse_args(arguments)
    system.lower_priority(_NICE)
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # on a busy device, spinning threads take many times as long
    try:
        record(given.folder, given.out, _print_progress, given.draft)
    except MeshdError as error:
        sys.stderr.write(f"{error.message}\n")
        return 1
    return 0


def _print_progress(done: int, total: int) -> None:
    sys.stdout.write(f"{done} {total}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
