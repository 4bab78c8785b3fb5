"""Finds a model's draft head (its multi-token prediction block) during a pull.

The head may be in the model file, in an adjacent ``mtp-`` file, or in a repository named by the catalog.
`gguf/draft_head.py` selects what is stored, except that Gemma 4's head is stored in full. A model works without its
head, so problems are only warnings. All calls block, and may raise OSError. Only pulls import this module.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, Final

from meshd.errors import MeshdError, ModelRefused
from meshd.models.catalog import head_repository
from meshd.models.download.shared_progress import SharedProgress
from meshd.models.download.sidecar_sources import SidecarSource, name_similarity, named_after
from meshd.models.dtypes import GGUF
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.manifest import SidecarRecord
from meshd.models.formats.sidecars import DRAFT_HEAD, record_of
from meshd.models.gguf.architectures import ARCHITECTURES, SECTION
from meshd.models.gguf.assistant import assistant_keys, assistant_tensors, takes_assistant
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.draft_head import HEAD_COUNT_KEY, LISTED_HEADS, head_keys, head_metadata, head_tensors
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.models.gguf.survey import encoded_header, survey_draft_head
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.names import plain_quantisation
from meshd.models.sources.hub import files_of_repository
from meshd.models.sources.source import FilesBeside, PullContext
from meshd.models.storage.later_sidecar import add_sidecar
from meshd.models.storage.store import StoredModel

# These architectures are always trained with a draft head, so a pull warns if the model's files have none.
_TRAINED_WITH_HEAD: Final = ("qwen35", "qwen35moe")
# A draft head's tensors whose names have these suffixes must be stored as F32.
_ALWAYS_F32: Final = ("norm.weight", ".bias", "output_scale.weight", "rope_freqs.weight")
_HEAD_FILE_PATTERN: Final = re.compile(r"mtp[-_.](.*\.)?gguf", re.IGNORECASE)
# These are the draft head quantisations to choose, best first. Higher-precision types are slower and barely improve the
# acceptance rate.
_PREFERRED_QUANTISATIONS: Final = ("Q8_0", "Q6_K", "Q5_K_M", "Q4_K_M", "Q4_0")


class DraftHeadSource(SidecarSource):
    """Finds a model's draft head in the model's source, and writes it as a sidecar file."""

    SIDECAR = DRAFT_HEAD
    CURE = "a peer may have it, or pull the model's own file again"

    def bring(self, model: Path, folder: Path) -> SidecarRecord | None:
        source = self._source
        files = source.files_beside(self._context)
        search = _HeadSearch(model, folder, self._context)
        if not search.is_possible or not source.is_gguf or files is None:
            return None
        repository = head_repository(source.name if source.local else source.place)
        record = search.among(files, built_in=search.is_announced, stage="copy" if source.local else "download")
        if record is not None:
            return record
        if repository and not source.local:
            return search.on_hub(repository)
        if repository:
            search.warn(f"its files have none: `meshd run` fetches it from {repository}")
        elif (search.faults and search.has_candidates) or search.architecture in _TRAINED_WITH_HEAD:
            search.warn("its files have none: look for a repository with MTP in its name or files")
        return None


def add_published_head(model: StoredModel, context: PullContext) -> None:
    """Download the draft head that the catalog lists for a stored model, regardless of the model's own source."""
    with context.store.new_folder() as folder, disk_errors(context.store.root):
        search = _HeadSearch(model.path, folder, context)
        if search.is_possible and (record := search.on_hub(head_repository(model.name))):
            add_sidecar(model.path, DRAFT_HEAD, record, folder)


class _HeadSearch:
    """Searches for the draft head of the model stored in ``model``, and writes it into ``folder``.

    ``faults`` lists why candidate files were rejected. ``architecture`` is "" unless the model is a GGUF.
    """

    def __init__(self, model: Path, folder: Path, context: PullContext) -> None:
        self._config = read_json(model / "config.json")
        self._target = folder / DRAFT_HEAD.file
        self._context = context
        stored = self._config[SECTION]["metadata"] if SECTION in self._config else {}
        self._metadata = {key: value for key, (_, value) in stored.items()}
        self.architecture = self._metadata.get("general.architecture", "")
        self._is_assistant = takes_assistant(self._metadata)
        self._needs_survey = bool(self.architecture) and self.architecture not in ARCHITECTURES
        self.is_possible = self._is_assistant or self._needs_survey or self.architecture in LISTED_HEADS
        self.has_candidates = False
        self.faults: list[str] = []

    @property
    def is_announced(self) -> bool:
        """Whether the model's GGUF metadata declares a draft head."""
        return bool(self._metadata.get(f"{self.architecture}.{HEAD_COUNT_KEY}"))

    def on_hub(self, repository: str) -> SidecarRecord | None:
        """Download only the draft head from a repository, or warn if that fails. The download is resumable."""
        store = self._context.store
        name = f"{repository}:draft-head"
        progress = SharedProgress(self._context.report)
        with (
            progress.turn(store.pull_lock(name), name, self._context.warn),
            store.downloads.running(name, name) as partial,
        ):
            files = files_of_repository(repository, partial, replace(self._context, report=progress))
            record = self.among(files, built_in=True, stage="download")
            if record is not None:
                store.downloads.finish(name)
        if record is None:
            self.warn(f"{repository} has none")
        return record

    def among(self, files: FilesBeside, *, built_in: bool, stage: str) -> SidecarRecord | None:
        """Store the best draft head among ``files`` and return its record, or None if there is none.

        If ``built_in`` is true, the model file itself is searched too. ``stage`` is the label for progress reports.
        """
        try:
            for name in _candidates(files, built_in=built_in and not self._is_assistant):
                self.has_candidates = True
                try:
                    with self._context.store.new_folder() as scratch:
                        file = files.open(name, scratch, lambda header: self._tensors_in(header).values())
                        if block := self._tensors_in(file):
                            self._write(assistant_keys(file) if self._is_assistant else head_keys(file), block, stage)
                            return replace(record_of(self._target), surveyed=self._needs_survey)
                except ModelRefused as error:
                    self.faults.append(f"{PurePosixPath(name).name}: {error.message}")
        except MeshdError as error:
            self.faults.append(error.message)
        self._target.unlink(missing_ok=True)
        return None

    def warn(self, otherwise: str) -> None:
        """Warn that no draft head was stored. The reason given is the first recorded error, or else ``otherwise``."""
        cause = next(iter(self.faults), otherwise)
        self._context.warn(f"this model's draft head is left out, so it will not speed up generation ({cause})")

    def _tensors_in(self, file: Gguf) -> dict[str, GgufTensor]:
        """Return the draft head's tensors in a file, if any. Raises ModelRefused if they would crash llama.cpp."""
        if self._is_assistant:
            tensors = assistant_tensors(file, self._metadata, self._config["vocab_size"])
        else:
            tensors = head_tensors(file, self._metadata, self._config["hidden_size"], self._config["vocab_size"])
        for tensor in tensors.values():
            if tensor.kind not in (("F32",) if tensor.name.endswith(_ALWAYS_F32) else GGUF):
                raise ModelRefused(f"{tensor.name} has the type {tensor.kind}")
        if tensors and self._needs_survey:
            outer = {each.name: each for each in file.tensors if not each.name.startswith(("blk.", TABLE))}
            survey_draft_head(encoded_header(head_metadata(head_keys(file), self._metadata), outer | tensors))
        return tensors

    def _write(self, keys: Mapping[str, tuple[str, Any]], block: dict[str, GgufTensor], stage: str) -> None:
        """Write the draft head's tensors (``block``) and metadata (``keys``) to a GGUF file.

        The output is deterministic, so the file has the same hash on every device.
        """
        total = sum(each.size_bytes for each in block.values())
        self._context.store.require_space(total)
        parts = [Part(name, TYPES[each.kind], each.shape, each.pieces) for name, each in sorted(block.items())]
        write_gguf(self._target, keys, parts, lambda share: self._context.report(stage, int(share * total), total))


def is_draft_head(name: str) -> bool:
    """Return whether a file is named like a separately published draft head."""
    return bool(_HEAD_FILE_PATTERN.fullmatch(PurePosixPath(name).name))


def _candidates(files: FilesBeside, *, built_in: bool) -> Iterator[str]:
    """Yield the names of the files that may contain the draft head, best first."""
    own = files.model_file()

    def order(name: str) -> tuple[int, int, str]:
        kind = plain_quantisation(PurePosixPath(name).name)
        return (
            -name_similarity(name, own),
            _PREFERRED_QUANTISATIONS.index(kind) if kind in _PREFERRED_QUANTISATIONS else len(_PREFERRED_QUANTISATIONS),
            name,
        )

    if built_in:
        yield own
    heads = (name for name in files.names() if is_draft_head(name))
    yield from sorted(named_after(own, heads, files), key=order)
