"""Records a model's qspec, the reference outputs against which nodes are verified.

    python -m meshd.inference.worker.record_qspec FOLDER [--out FILE] [--draft FILE [--layers A B]]

This is a separate process, so that pulling a model does not import torch. The reference prompts run through the model
in float32, with at most one large layer or a few small ones in memory. The finished file is renamed into place. Two
recordings on one device are byte-identical. Other devices may differ in a float's last bits (measured: 3e-6), far below
a probe's tolerance. With ``--draft``, an interrupted recording leaves that temporary file, and the next run resumes
from its last complete layer. A second run with the same draft waits for the first, and accepts its result.

A quantised model also runs every prompt as a probe would. Its tolerances are set so that it passes with any choice of
prompts, both for each single layer and for the ranges that start at each quarter of the model. A few layers at a time
are recorded and then measured, so each byte is read from disk only once.

Devices that hold only some layers of a GGUF record in turn, in layer order. Each receives the temporary file, its
checksums and the noise measured so far, and adds its ``--layers``. The result differs only in those last bits.

The process prints a `JobLine` to stdout for each layer, and one line to stderr on failure. The exit status is `REFUSED`
if the model is at fault. After any other failure, such as `DISK_FULL`, a retry may succeed.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import importlib
import math
import os
import sys
import time
import traceback
import zipfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from meshd import system
from meshd.errors import MeshdError, ModelRefused, StateError, StoreFull, WeightsDamaged
from meshd.inference.engines import engine_of
from meshd.inference.tolerance import COMPARED, STEPS, later_starts, least_noise
from meshd.inference.worker.rows import row_bytes
from meshd.inference.worker.stage import Array, Item, Stage
from meshd.models.dtypes import GGUF
from meshd.models.files import FileLock, disk_errors, temporary_path_for
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.qspec import DISK_FULL, REFUSED, QspecWriter, golden_prompts, noise_of, notes_of, prompt_count
from meshd.models.formats.spec import added_tokens
from meshd.models.gguf.architectures import pieces_of, stride_of
from meshd.models.gguf.embedder import embedder_in
from meshd.models.source_watch import version_of
from meshd.models.storage import backup
from meshd.system.deletion import delete_own
from meshd.system.job_lines import JobLine
from meshd.vocabulary import MB, LayerRange, ModelSpec

# A recording waits this long for another recording of the same model that makes no progress.
_LOCK_WAIT_S: Final = 600.0
# This many of the most likely tokens are tracked per position, to measure how far rounding noise shifts their logits.
_TOP_CANDIDATES: Final = 8
# A node must reproduce the reference's top token only if that token's logit leads by at least this multiple of the
# shift that rounding noise causes.
_SHIFT_FACTOR: Final = 2.0
# The output head processes at most this many tokens at once, because one token's logits may take a megabyte.
_HEAD_ROWS: Final = 48
_PART_BYTES = 256 * MB  # Progress is saved after each group of layers with about this many bytes of weights.
_NICE: Final = 5  # Recording runs at this nice level, so that serving requests takes priority.
# With ``--background``, recording runs at this nice level instead.
_BACKGROUND_NICE: Final = 19
# The OOM killer should pick this process, which can resume, rather than an engine, which would lose its requests.
_OOM_SCORE: Final = "1000"
_FAILED: Final = 75  # This exit status, EX_TEMPFAIL from sysexits.h, means that a retry may succeed.


def record(
    folder: Path,
    out: Path | None = None,
    progress: Callable[[int, int], None] = lambda *_: None,
    draft: Path | None = None,
    layers: LayerRange | None = None,
) -> Path:
    """Record the reference outputs (qspec) of the model in ``folder``, and return the file's path.

    The folder must have a manifest. ``out`` defaults to a file in that folder. ``draft`` is the temporary file, which
    must be on the same disk. If ``layers`` stop before the model's end, the temporary file is the result.
    """
    out = out or folder / QSPEC_FILE
    earlier_version = version_of(out)
    manifest = read_manifest(folder)
    if manifest.missing_files:
        raise ModelRefused(f"{folder} lacks {manifest.missing_files[0]}: a qspec needs every layer")
    spec = manifest.spec
    path = draft or temporary_path_for(out)
    notes = notes_of(path)
    # A separate file is locked, because on SMB a lock blocks all other writes to the file.
    lock = FileLock(notes.with_suffix(".lock"))
    layers = layers or spec.whole
    embedder = embedder_in(folder)
    begin = spec.bos_id if embedder is None else next(iter(embedder.before), None)
    prompts = golden_prompts(spec.vocab_size, _special_ids(folder, spec), begin)[: prompt_count(spec)]
    quantised = spec.dtype in GGUF
    starts = []
    if quantised and embedder is None:
        starts = later_starts(spec.boundaries(stride_of(read_facts(folder).values)))
    whole = False
    try:
        with disk_errors(out.parent), _locked(lock, notes, lambda done: progress(done, spec.num_layers)):
            is_recorded_meanwhile = version_of(out) not in (None, earlier_version)
            if is_recorded_meanwhile:
                return out
            notes.touch()
            recording = Recording(QspecWriter(path, spec, prompts, starts), notes, len(prompts))
            total = len(layers) * (2 if quantised else 1)
            if embedder is not None:
                from meshd.inference.llama_engine.embedder import record_pooled  # noqa: PLC0415  # This is optional.

                record_pooled(recording.writer, prompts, folder, embedder)
            elif manifest.survey is not None and not manifest.survey.stride:
                _fill_unsharded(
                    recording.writer, prompts, folder, spec, lambda part: progress(int(part * total), total)
                )
            elif quantised:
                _fill_quantised(recording, prompts, _Shard(folder, spec, layers), lambda done: progress(done, total))
            else:
                _fill(recording, prompts, _Shard(folder, spec, layers), lambda done: progress(done, total))
            if layers.end < spec.num_layers:
                return path
            system.flush(path)
            with backup.changing(out.parent):
                system.replace(path, out)
            whole = True
    finally:
        if whole or draft is None:
            saved_noise = (noise_of(path, boundary) for boundary in range(layers.start + 1, layers.end))
            delete_own(path.parent, [path, notes, *saved_noise, lock.path])
    return out


@contextlib.contextmanager
def _locked(lock: FileLock, notes: Path, progress: Callable[[int], None]) -> Iterator[None]:
    """Hold a draft's ``lock``. While another recording has it, report how many layers that one has recorded."""
    recorded = 0
    deadline = time.monotonic() + _LOCK_WAIT_S

    def follow() -> None:
        nonlocal recorded, deadline
        with contextlib.suppress(OSError):  # The notes exist only between the other recording's start and its end.
            if (layers := len(notes.read_bytes().split()) - 1) > recorded:
                recorded = layers
                deadline = time.monotonic() + _LOCK_WAIT_S
                progress(recorded)
        if time.monotonic() > deadline:
            raise StateError(f"another trial run of this model has made no progress for {_LOCK_WAIT_S:g} s")

    with lock.held(math.inf, follow):
        yield


class Recording:
    """A resumable recording of a model's reference outputs (qspec).

    The file ``notes`` holds the SHA-256 of the hidden states written at each layer boundary. The hashes show what is
    intact after the process was killed or a power cut lost writes.
    """

    def __init__(self, writer: QspecWriter, notes: Path, prompts: int) -> None:
        self.writer = writer
        self._notes = notes
        self._prompts = range(prompts)
        noted = notes.read_text("ascii", "replace").split()
        sound = next((at for at, hashed in enumerate(noted) if self._hash(at) != hashed), len(noted))
        self._hashes = noted[:sound]

    @property
    def boundaries(self) -> int:
        """The number of consecutive layer boundaries, starting at layer 0, whose hidden states have been recorded."""
        return len(self._hashes)

    def rows(self, boundary: int, hidden_size: int) -> list[Array]:
        """Return the recorded input of layer ``boundary``."""
        # A bytearray makes the array writable.
        written = (bytearray(self.writer.rows(number, boundary)) for number in self._prompts)
        return [np.frombuffer(data, dtype="<f4").reshape(-1, hidden_size) for data in written]

    def put(self, boundary: int, rows: list[Array]) -> None:
        for number, part in enumerate(rows):
            if not np.isfinite(part).all():
                raise ModelRefused(f"the model's own residual before layer {boundary} is not finite")
            self.writer.residual(number, boundary, row_bytes(part))
        # Drop the hashes of later layers, because they were computed from an input that may now differ in its last
        # bits.
        self._hashes[boundary:] = [self._hash(boundary)]
        self._notes.write_text("".join(f"{hashed}\n" for hashed in self._hashes))

    def flush(self) -> None:
        """Flush the recorded hidden states and their hashes to disk, so that they survive a power cut."""
        system.flush(self.writer.path)
        system.flush(self._notes)

    def _hash(self, boundary: int) -> str:
        total = hashlib.sha256()
        for number in self._prompts:
            total.update(self.writer.rows(number, boundary))
        return total.hexdigest()


@dataclass(frozen=True, slots=True)
class _Ranking:
    """The top token ``ids`` at each prompt position, in order. ``behind`` holds each logit's distance from the largest."""

    ids: Array
    behind: Array

    @classmethod
    def of(cls, logits: Array) -> _Ranking:
        count = min(_TOP_CANDIDATES, logits.shape[1])
        some = np.sort(np.argpartition(logits, -count)[:, -count:])
        order = np.argsort(-np.take_along_axis(logits, some, 1), kind="stable")
        ids = np.take_along_axis(some, order, 1)
        return cls(ids, _behind(logits, ids))

    @property
    def best(self) -> Array:
        return self.ids[:, 0]

    @property
    def margins(self) -> Array:
        return self.behind[:, 1]


def _behind(logits: Array, ids: Array) -> Array:
    values = np.take_along_axis(logits, ids, 1)
    return values[:, :1] - values


@dataclass(frozen=True, slots=True)
class _Shard:
    """A range of ``layers`` of the model in ``folder``, whose reference outputs this process records."""

    folder: Path
    spec: ModelSpec
    layers: LayerRange

    def pieces(self, layers: LayerRange) -> list[LayerRange]:
        """Split ``layers`` into the shortest ranges that can be computed on their own."""
        if self.spec.dtype not in GGUF:
            return [LayerRange(layer, layer + 1) for layer in range(layers.start, layers.end)]
        return [piece for piece in pieces_of(read_facts(self.folder).values) if layers.covers(piece)]

    def parts(self) -> Iterator[_Shard]:
        """Split these layers into groups with about `_PART_BYTES` of weights, or one larger indivisible range."""
        start = self.layers.start
        for piece in self.pieces(self.layers):
            is_full = sum(self.spec.layer_bytes[start : piece.end]) >= _PART_BYTES
            if is_full or piece.end == self.layers.end:
                yield replace(self, layers=LayerRange(start, piece.end))
                start = piece.end


@dataclass(slots=True)
class _Measured:
    """The quantisation noise measured so far.

    ``own`` is each layer's error when it runs alone. ``drift`` holds the accumulated errors of runs through several
    layers, and ``drifting`` holds those runs' current hidden states. Both are keyed by the layer at which the run
    started.
    """

    own: list[float]
    drift: dict[int, list[float]]
    drifting: dict[int, list[Array]]

    @classmethod
    def read(cls, path: Path, starts: Sequence[int], boundary: int, prompts: int) -> _Measured:
        """Load the noise measurements that were saved for the layers before ``boundary``."""
        try:
            with np.load(path) as saved:
                drift = {start: saved[f"drift.{start}"].tolist() for start in starts}
                begun = [start for start in starts if start < boundary]
                drifting = {start: [saved[f"rows.{start}.{number}"] for number in range(prompts)] for start in begun}
                return cls(saved["own"].tolist(), drift, drifting)
        except (FileNotFoundError, EOFError, KeyError, ValueError, zipfile.BadZipFile) as error:
            raise ModelRefused(f"the noise of the layers before {boundary} cannot be read: {error}") from error

    def write(self, path: Path) -> None:
        arrays = {"own": np.array(self.own)}
        arrays |= {f"drift.{start}": np.array(values) for start, values in self.drift.items()}
        for start, prompts in self.drifting.items():
            arrays |= {f"rows.{start}.{number}": rows for number, rows in enumerate(prompts)}
        with path.open("wb") as file:
            np.savez(file, allow_pickle=False, **arrays)
        system.flush(path)


def _fill_quantised(
    recording: Recording, prompts: tuple[tuple[int, ...], ...], share: _Shard, progress: Callable[[int], None]
) -> None:
    """Record the reference outputs and measure the noise, a few layers at a time.

    ``progress`` counts each layer twice, once for each of the two tasks.
    """
    inner = [piece.start for piece in share.pieces(share.layers)[1:]]
    start = max((each for each in inner if _may_resume(recording, each, len(prompts))), default=share.layers.start)

    def tell(before: int, done: int) -> None:
        progress(before + done)

    for part in replace(share, layers=LayerRange(start, share.layers.end)).parts():
        before = 2 * (part.layers.start - share.layers.start)
        rankings = _fill(recording, prompts, part, partial(tell, before))
        recording.flush()
        _measure_noise(recording, rankings, part, partial(tell, before + len(part.layers)))
        if before:
            delete_own(recording.writer.path.parent, [noise_of(recording.writer.path, part.layers.start)])


def _may_resume(recording: Recording, boundary: int, prompts: int) -> bool:
    """Whether an earlier recording has saved the hidden states and noise measurements up to layer ``boundary``."""
    writer = recording.writer
    try:
        _Measured.read(noise_of(writer.path, boundary), (0, *writer.starts), boundary, prompts)
    except ModelRefused:
        return False
    return boundary < recording.boundaries


def _fill(
    recording: Recording, prompts: tuple[tuple[int, ...], ...], share: _Shard, progress: Callable[[int], None]
) -> list[_Ranking]:
    spec = share.spec
    layers = share.layers
    rankings = []
    # Resume after the last recorded layer. The final layer is always recomputed, because the output head is loaded
    # together with it.
    done = max(recording.boundaries - 1, 0)
    begin = max(piece.start for piece in share.pieces(LayerRange(0, layers.end)) if piece.start <= done)
    if begin < layers.start:
        raise ModelRefused(f"the layers before {layers.start} are not recorded yet")
    rows = recording.rows(begin, spec.hidden_size) if recording.boundaries else []
    if begin > layers.start:
        progress(begin - layers.start)
    for stage in _float32_stages(share.folder, spec, LayerRange(begin, layers.end)):
        held = stage.layers
        if not rows:
            rows = [stage.embed(np.array(ids)) for ids in prompts]
            recording.put(0, rows)
        for here in share.pieces(held):
            items = [Item(stage.state(here), 0, len(part), len(part), len(part), part) for part in rows]
            rows = stage.step(here, items, logits=False)
            # If several layers must run together, their final output is also stored as filler for the boundaries
            # between them. No shard begins or ends there.
            for boundary in range(here.start + 1, here.end + 1):
                recording.put(boundary, rows)
            progress(here.end - layers.start)
        if held.end == spec.num_layers:
            rankings = [_Ranking.of(logits) for logits in _logits(stage, rows)]
    for number, ranking in enumerate(rankings):
        recording.writer.ends(number, ranking.best.tolist(), ranking.margins.tolist())
    return rankings


def _fill_unsharded(
    writer: QspecWriter,
    prompts: tuple[tuple[int, ...], ...],
    folder: Path,
    spec: ModelSpec,
    progress: Callable[[float], None],
) -> None:
    """Record only the final hidden states, for a model that cannot be sharded."""
    ids = [np.array(prompt) for prompt in prompts]
    recorded: list[Array] = []
    rankings = []
    for stage in _float32_stages(folder, spec, spec.whole):
        for number, prompt in enumerate(ids):
            recorded.append(rows := stage.forward(spec.whole, prompt))
            if not np.isfinite(rows).all():
                raise ModelRefused("the model's own result is not finite")
            writer.residual(number, spec.num_layers, row_bytes(rows))
            rankings.append(_Ranking.of(stage.lm_head(rows)))
            progress(len(recorded) / len(ids) / 2)
    for stage in _quantised_stages(folder, spec, spec.whole):
        served = [_run_as_verification(stage, spec.whole, prompt) for prompt in ids]
        noise = [*[0.0] * (spec.num_layers - 1), _drift(_errors(served, recorded))]
        writer.noise(noise, noise)
        _drop_unstable_ids(writer, rankings, stage, served)
    progress(1.0)


def _measure_noise(
    recording: Recording, rankings: Sequence[_Ranking], share: _Shard, progress: Callable[[int], None]
) -> None:
    """Measure how far correct quantised outputs deviate from the float32 reference outputs (`tolerance.Noise`)."""
    spec = share.spec
    layers = share.layers
    writer = recording.writer
    starts = 0, *writer.starts
    recorded = recording.rows(layers.start, spec.hidden_size)
    measured = _Measured([], {start: [] for start in starts}, {})
    if layers.start:
        measured = _Measured.read(noise_of(writer.path, layers.start), starts, layers.start, len(recorded))
    drifting = measured.drifting
    for stage in _quantised_stages(share.folder, spec, layers):
        for here in share.pieces(stage.layers):
            fresh = _served(stage, here, recorded)
            drifting |= {start: _served(stage, here, each) for start, each in drifting.items()}
            if here.start in starts:
                drifting[here.start] = fresh
            recorded = recording.rows(here.end, spec.hidden_size)
            measured.own += [*[0.0] * (len(here) - 1), _own_noise(_errors(fresh, recorded))]
            for start, each in drifting.items():
                measured.drift[start] += [_drift(_errors(each, recorded))] * len(here)
            progress(here.end - layers.start)
        if stage.layers.end == spec.num_layers:
            _drop_unstable_ids(writer, rankings, stage, drifting[0])
    if layers.end < spec.num_layers:
        measured.write(noise_of(writer.path, layers.end))
        return
    writer.noise(measured.own, measured.drift[0])
    for start in writer.starts:
        writer.later_drift(start, measured.drift[start])


def _served(stage: Stage, layers: LayerRange, prompts: Sequence[Array]) -> list[Array]:
    """Run the hidden states of all prompts through ``layers``, with the same rounding as when a node is verified.

    The prompts are batched, which changes only the order of summation. If the stage cannot batch them, they run one
    at a time, exactly as in a verification.
    """
    if not stage.packs:
        return [_run_as_verification(stage, layers, rows) for rows in prompts]
    items = [Item(stage.state(layers), 0, len(rows), len(rows), 0, rows) for rows in prompts]
    return stage.step(layers, items, logits=False)


def _logits(stage: Stage, prompts: Sequence[Array]) -> Iterator[Array]:
    """Yield the logits of each prompt's last hidden states. A few prompts share a pass through the head."""
    count = _HEAD_ROWS // max(map(len, prompts))
    for first in range(0, len(prompts), count):
        some = prompts[first : first + count]
        yield from np.split(stage.lm_head(np.concatenate(some)), np.cumsum([len(rows) for rows in some[:-1]]))


def _run_as_verification(stage: Stage, layers: LayerRange, rows: Array) -> Array:
    """Run a prompt through ``layers`` as node verification does: a prefill followed by `STEPS` decode steps."""
    n = len(rows)
    return stage.step(layers, [Item(stage.state(layers), 0, n, n, n - STEPS, rows)], logits=False)[0]


def _errors(got: Sequence[Array], wanted: Sequence[Array]) -> Array:
    """Return the relative errors at each prompt's last `COMPARED` positions, which node verification checks."""
    ours, theirs = (np.stack([rows[-COMPARED:] for rows in side]) for side in (got, wanted))
    if not np.isfinite(ours).all():
        raise ModelRefused("the model's own result is not finite")
    return np.linalg.norm(ours - theirs, axis=2) / np.maximum(np.linalg.norm(theirs, axis=2), 1e-30)


def _own_noise(errors: Array) -> float:
    """Return a single layer's noise, which is the root mean square of its errors but at least `least_noise`.

    Outliers must be included. In one MoE layer, rounding rarely routes a token to different experts, but over many
    layers that happens to most tokens.
    """
    return max(float(np.sqrt(np.mean(errors**2))), least_noise(errors.tolist()))


def _drift(errors: Array) -> float:
    return max(float(np.quantile(errors, 0.75)), least_noise(errors.tolist()))


def _drop_unstable_ids(
    writer: QspecWriter, rankings: Sequence[_Ranking], stage: Stage, served: Sequence[Array]
) -> None:
    """Exclude unstable top tokens from verification, by recording a logit margin of zero for them.

    A top token is unstable if rounding noise changed it, or could change it on a device that rounds differently.
    """
    shifts = []
    missed = []
    for ranking, logits in zip(rankings, _logits(stage, [rows[-COMPARED:] for rows in served]), strict=True):
        shifts.append(np.abs(_behind(logits, ranking.ids[-COMPARED:]) - ranking.behind[-COMPARED:]).max(axis=1))
        missed.append(logits.argmax(axis=1) != ranking.best[-COMPARED:])
    limits = _SHIFT_FACTOR * np.maximum(shifts, np.quantile(shifts, 0.9))
    for number, ranking in enumerate(rankings):
        margins = ranking.margins.copy()
        probed = margins[-COMPARED:]
        probed[missed[number] | (probed < limits[number])] = 0.0
        writer.ends(number, ranking.best.tolist(), margins.tolist())


def _quantised_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[Stage]:
    """Yield stages that compute ``layers`` quantised, as they are served, a few layers at a time."""
    engine = importlib.import_module(engine_of(spec.dtype).stages)
    found: Iterator[Stage] = engine.quantised_stages(folder, spec, layers)
    return found


def _float32_stages(folder: Path, spec: ModelSpec, layers: LayerRange) -> Iterator[Stage]:
    """Yield stages that compute ``layers`` in float32 with the model's engine, a few layers at a time."""
    found: Iterator[Stage] = importlib.import_module(engine_of(spec.dtype).stages).float32_stages(folder, spec, layers)
    return found


def _special_ids(folder: Path, spec: ModelSpec) -> frozenset[int]:
    """Return the ids of the model's special and added tokens."""
    found = set(spec.eos_ids) | ({spec.bos_id} if spec.bos_id is not None else set())
    with contextlib.suppress(ModelRefused):
        found |= {token["id"] for token in added_tokens(folder) if type(token.get("id")) is int}
    return frozenset(found)


def main(arguments: list[str]) -> int:
    """Parse the command line, record a qspec, and return the exit status."""
    parser = argparse.ArgumentParser(prog="record_qspec")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--draft", type=Path)
    parser.add_argument("--layers", type=int, nargs=2)
    parser.add_argument("--background", action="store_true", help="take only the time that answers leave")
    given = parser.parse_args(arguments)
    system.lower_priority(_BACKGROUND_NICE if given.background else _NICE)
    if given.background:
        # A failure can be ignored, because recording then slows only engines that run at a reduced priority themselves.
        with contextlib.suppress(OSError):
            system.lower_session_priority(_BACKGROUND_NICE)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE)
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # Spinning threads are many times slower on a busy device.
    try:
        record(given.folder, given.out, _print_progress, given.draft, given.layers and LayerRange(*given.layers))
    except MeshdError as error:
        sys.stderr.write(f"{error.message}\n")
        if isinstance(error, StoreFull):
            return DISK_FULL
        is_models_fault = isinstance(error, ModelRefused) and not isinstance(error, WeightsDamaged)
        return REFUSED if is_models_fault else _FAILED
    except Exception:  # noqa: BLE001  # Python's default exit status would blame the model, even for MemoryError.
        traceback.print_exc()
        return _FAILED
    return 0


def _print_progress(done: int, total: int) -> None:
    percent = 100 * done // (total + 1)  # The head counts as one more step after the last layer.
    line = JobLine(f"qspec {percent} %", "qspec", percent)
    sys.stdout.write(f"{line.written()}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
