"""Starts a large GGUF's trial run on the layers that have arrived, while the rest is still being downloaded or copied.

The recorder runs in idle CPU time, on a temporary folder with hard links to the finished files and a provisional
manifest. It verifies each tensor against the hash that the final manifest will have. Once the whole model has passed its
checks, the unfinished qspec is handed over, and the regular trial run resumes from it. Only that run gives a verdict, so
a failure here costs nothing but time. Calls block briefly, and must come from one thread.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import LocalError, MeshdError
from meshd.models.formats.checkpoint import INDEX_FILE, TensorInfo
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import Manifest, read_facts, write_manifest
from meshd.models.formats.qspec import TEMPORARY_QSPEC_FILE, is_slow_to_record, noise_of, notes_of, qspec_bytes, relabel
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.architectures import Survey, pieces_of
from meshd.models.storage.checksums import Sha256WithChecksum, save_checksums
from meshd.models.storage.shard import METADATA_FILES
from meshd.models.storage.store import ModelStore
from meshd.models.trial_launcher import TrialJob, TrialThread
from meshd.system.deletion import delete_own
from meshd.vocabulary import LayerRange, ModelSpec

# The provisional manifest lists this hash for the tensors that have not arrived.
_UNKNOWN_SHA256: Final = "0" * 64


class _Recorder:
    """A child process that adds ``layers`` to the unfinished qspec in ``folder``."""

    def __init__(self, folder: Path, layers: LayerRange) -> None:
        self._thread = TrialThread(TrialJob(folder, folder / TEMPORARY_QSPEC_FILE, layers), is_awaited=False)

    def has_finished(self) -> bool:
        """Return whether the layers are recorded. Raises LocalError or OSError if the process has failed."""
        if not self._thread.has_ended:
            return False
        if (done := self._thread.result()).status:
            raise LocalError(done.last_words or f"exit {done.status}")
        return True

    def stop(self) -> None:
        self._thread.stop()


@dataclass(frozen=True, slots=True)
class _Incoming:
    """A model whose weights are being written to the folder ``weights``, and recorded in ``folder``.

    ``needs`` maps each shard boundary to the files that the layers since the previous boundary read. ``manifest``
    builds a manifest from all tensors' hashes.
    """

    folder: Path
    weights: Path
    tensors: Mapping[str, TensorInfo]
    needs: Mapping[int, set[str]]
    manifest: Callable[[Mapping[str, str]], Manifest]


class EarlyTrial:
    """The early part of one pull's trial run. Call `close` when the pull ends."""

    def __init__(self, store: ModelStore, warn: Callable[[str], None]) -> None:
        self._store = store
        self._warn = warn
        self._cleanup = ExitStack()
        self._model: _Incoming | None = None
        self._recorder: _Recorder | None = None
        self._hashes: dict[str, str] = {}
        self._digest = ""  # The unfinished qspec is labelled with this provisional digest.
        self._end = 0  # The layers before this one have been given to a recorder.

    def begin(
        self,
        small_files: Path,
        weights: Path,
        tensors: Mapping[str, TensorInfo],
        survey: Survey | None,
        *,
        lacking_bytes: int,
    ) -> None:
        """Prepare to record, if the model is large and can be sharded, and the disk has space beyond ``lacking_bytes``.

        The folder ``small_files`` has the final config and tokenizer, and ``weights`` will receive the ``tensors``.
        """
        with self._giving_up_on_error():
            opened = open_folder(small_files)
            build = partial(make_manifest, opened, "incoming", "", None, survey=survey, elsewhere=tensors)
            manifest = build(dict.fromkeys(tensors, _UNKNOWN_SHA256))
            is_shardable = manifest.survey is None or bool(manifest.survey.stride)
            if not (is_shardable and is_slow_to_record(manifest.spec)):
                return
            # The measured noise takes less space than the qspec itself.
            if self._store.short_bytes(lacking_bytes + 2 * qspec_bytes(manifest.spec)):
                return
            folder = self._cleanup.enter_context(self._store.new_folder())
            for name in (*METADATA_FILES, INDEX_FILE):
                if (small_files / name).is_file():
                    shutil.copyfile(small_files / name, folder / name)
            write_manifest(folder, manifest)
            *pieces, _last = pieces_of(read_facts(folder).values)
            needs = {piece.end: {tensors[name].file for name in opened.anatomy.names(piece)} for piece in pieces}
            self._model = _Incoming(folder, weights, tensors, needs, build)

    def advance(self, hashes: Mapping[str, str], checksums: Iterable[Sha256WithChecksum]) -> None:
        """Note that the tensors with these ``hashes`` are written, and record more layers if the recorder is free."""
        if (model := self._model) is None:
            return
        self._hashes.update(hashes)
        with self._giving_up_on_error():
            save_checksums(model.folder, list(checksums), set(hashes.values()))
            if self._recorder is not None and not self._recorder.has_finished():
                return
            incomplete = {tensor.file for name, tensor in model.tensors.items() if name not in self._hashes}
            end = max(takewhile(lambda boundary: incomplete.isdisjoint(model.needs[boundary]), model.needs), default=0)
            if end > self._end:
                self._record(model, LayerRange(self._end, end))

    def hand_over(self, spec: ModelSpec) -> None:
        """Stop, and move what is recorded to where the trial run of the complete model ``spec`` resumes."""
        self._stop_recorder()
        with self._giving_up_on_error():
            if self._model is not None and self._store.by_digest(spec.digest) is None:
                self._move_draft(self._model.folder / TEMPORARY_QSPEC_FILE, spec)
        self.close()

    def close(self) -> None:
        """Stop, and delete the temporary folder."""
        self._stop_recorder()
        self._model = None
        self._cleanup.close()

    def _record(self, model: _Incoming, layers: LayerRange) -> None:
        self._stop_recorder()
        for file in {file for end, files in model.needs.items() if end <= layers.end for file in files}:
            if not (model.folder / file).exists():
                (model.folder / file).hardlink_to(model.weights / file)
        manifest = model.manifest(dict.fromkeys(model.tensors, _UNKNOWN_SHA256) | self._hashes)
        write_manifest(model.folder, manifest)
        if layers.start:
            draft = model.folder / TEMPORARY_QSPEC_FILE
            relabel(draft, self._digest, manifest.spec.digest)
            delete_own(model.folder, [noise_of(draft, boundary) for boundary in range(layers.start)])
        self._digest = manifest.spec.digest
        self._end = layers.end
        self._recorder = _Recorder(model.folder, layers)

    def _move_draft(self, draft: Path, spec: ModelSpec) -> None:
        noise = [path for boundary in range(self._end + 1) if (path := noise_of(draft, boundary)).is_file()]
        if not noise:
            return
        relabel(draft, self._digest, spec.digest)
        with self._store.qspec_draft(spec) as target:
            # An existing draft belongs to a regular trial run, which may be further along or still running.
            if not target.exists():
                for path in (*noise, notes_of(draft), draft):
                    system.replace(path, target.with_name(path.name))

    def _stop_recorder(self) -> None:
        if self._recorder is not None:
            self._recorder.stop()
            self._recorder = None

    @contextmanager
    def _giving_up_on_error(self) -> Iterator[None]:
        try:
            yield
        except (MeshdError, OSError, NotImplementedError) as error:  # Termux's Python does not implement hard links.
            self.close()
            cause = error.message if isinstance(error, MeshdError) else error
            self._warn(f"the trial run (a test of the model's output) will start only after the transfer: {cause}")
