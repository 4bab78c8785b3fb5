"""Imports a model from a local GGUF file, including its other parts if it is split."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from meshd.errors import ModelRefused, UsageError
from meshd.models.download.source_hashes import has_hubs_hash, verify_source_hashes
from meshd.models.gguf.chunks import refuse_chunks
from meshd.models.gguf.convert import convert_gguf
from meshd.models.gguf.keep import lay_out, needs_survey
from meshd.models.gguf.layer_copy import WRITERS, LayerCopy
from meshd.models.gguf.ollama_dialect import ollama_mark
from meshd.models.gguf.reader import Gguf, gguf_name, gguf_parts, open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.side_files import is_side_file
from meshd.models.source_watch import version_of
from meshd.models.sources.paths import fingerprint_of, name_from, passes, path_hint, typed_path
from meshd.models.sources.source import FilesBeside, Filled, PullContext, SelectTensors, Settle, Source
from meshd.models.sources.steps import existing_path, link_all, read_local
from meshd.models.storage import downloads
from meshd.models.storage.own_files import make_download_folder, version_folders
from meshd.models.unfinished.local_files import copy_file, open_local_gguf
from meshd.vocabulary import is_model_name

STANDARD_GGUF_HINT: Final = "`meshd search WORDS` finds the model's usual GGUF"
# This explains each kind of GGUF file that is not a model. The keys are values of ``general.type`` or
# ``general.architecture``.
_NOT_MODELS: Final = {
    "adapter": "a LoRA adapter: merge it with `llama-export-lora -m BASE.gguf --lora ADAPTER.gguf -o MERGED.gguf`, and pull that",
    "clip": "a multimodal projector: pull the model that it belongs to, with --mmproj FILE",
    "controlvector": "a control vector, which meshd cannot apply: pull the model that it belongs to",
    "imatrix": "an importance matrix for quantisation: pull the model that it belongs to",
}


@dataclass(frozen=True, slots=True)
class GgufFileSource(Source):
    """A model source that is a local GGUF file, at the path ``place``."""

    KIND = "gguf"
    local = True

    @classmethod
    def recognise(cls, text: str, _known: Collection[str], /, *, quantised: bool) -> Source | None:
        path = typed_path(text)
        place, tagged, _ = text.partition(":")
        is_file_of_repository = bool(tagged) and "/" in place and is_model_name(text)
        if path is None or path.suffix.lower() != ".gguf" or is_file_of_repository:
            return None
        refuse_chunks(path)
        if not passes(path.is_file):
            raise UsageError(f"{text[:200]!r}: no such GGUF file{path_hint(path)}")
        # Symlinks are not resolved, because the link's own name may identify a part of a split GGUF.
        return cls(name_from(gguf_name(path)), str(path.absolute()), quantised=quantised)

    def fingerprint(self) -> str:
        path = Path(self.place)
        parts = (part for part in path.parent.iterdir() if gguf_name(part) == gguf_name(path))
        return fingerprint_of(parts, quantised=self.quantised)

    def has_hubs_hashes(self) -> bool:
        return all(has_hubs_hash(part, self.hashes) for part in gguf_parts(Path(self.place)))

    def local_files(self) -> Iterable[Path]:
        return gguf_parts(Path(self.place))

    def weight_bytes(self, _context: PullContext) -> int:
        # An unreadable file is ignored here, because the import (`fill`) reports the error later.
        with suppress(ModelRefused):
            return sum(tensor.size_bytes for tensor in open_gguf(Path(self.place)).tensors)
        return 0

    def fill(self, folder: Path, _scratch: Path, settle: Settle, context: PullContext) -> Filled:
        verify_source_hashes(gguf_parts(Path(self.place)), self.hashes, context.report)
        model = open_local_gguf(Path(self.place), context.watch, trusts_zeros=self.origin.trusts_zeros)
        refuse_unusable(model)
        if self.quantised:
            return self._fill_kept(model, folder, settle, context)

        def reserve(total: int, _largest: int) -> bool:
            context.store.require_space(total)
            return False

        return Filled(convert_gguf(model, folder, context.report, reserve, lambda: settle(folder)))

    def _fill_kept(self, model: Gguf, folder: Path, settle: Settle, context: PullContext) -> Filled:
        """Copy a GGUF without converting it. An interrupted copy is kept as a partial download."""
        files = lay_out(model, folder)
        place = self._place_of_copy(context)
        copy = LayerCopy(files, place)
        context.store.require_space(copy.lacking_bytes)
        filled = Filled(flushed=files.keys(), checksums=copy.checksums)

        def begin() -> None:
            filled.survey = survey_gguf(model, folder)
            settle(folder)
            if trial := context.early_trial:
                trial.begin(folder, place, copy.tensors, filled.survey, lacking_bytes=copy.lacking_bytes)
                copy.on_written = trial.advance

        # Only a few files are copied in the background while `begin` validates the model. More would saturate a slow
        # disk, and the validation could time out.
        early = 0 if needs_survey(model) else WRITERS
        filled.hashes = copy.run(context.report, begin, early=early)
        link_all(place, files, folder)
        return filled

    def _place_of_copy(self, context: PullContext) -> Path:
        """Return the working folder for the current version of the source files, deleting partial copies of older versions."""
        version = ascii([self.origin.trusts_zeros, *map(version_of, self.local_files())])
        place = context.partial_folder(self) / hashlib.sha256(version.encode()).hexdigest()[:16]
        for former in version_folders(place.parent):
            if former != place:
                downloads.discard(former)
        make_download_folder(place)
        return place

    def files_beside(self, context: PullContext) -> FilesBeside:
        return _FolderFiles(Path(self.place), self.hashes, context)

    def read_tensors(self, sizes: Mapping[str, int], _context: PullContext) -> Iterator[tuple[str, bytes]]:
        return read_local(self, open_gguf(existing_path(self)).tensors, sizes)


@dataclass(frozen=True, slots=True)
class _FolderFiles:
    """The files in the folder of the GGUF ``model``."""

    are_published_together: ClassVar[bool] = False

    model: Path
    hashes: Mapping[Path, str]
    context: PullContext

    def model_file(self) -> str:
        return self.model.name

    def names(self) -> list[str]:
        with suppress(OSError):  # Listing the folder may not be permitted.
            return [each.name for each in self.model.parent.iterdir() if not is_side_file(each.name) and each.is_file()]
        return []

    def is_placeholder(self, _name: str) -> bool:
        return False

    def header(self, name: str) -> Gguf:
        path = self.model.with_name(name)
        self.context.watch.add(path)
        return open_gguf(path)

    def copy(self, name: str, target: Path) -> None:
        copy_checked(self.model.with_name(name), target, self.hashes, self.context)

    def open(self, name: str, _scratch: Path, _select: SelectTensors) -> Gguf:
        path = self.model.with_name(name)
        self.context.watch.add(path)
        if path != self.model:
            verify_source_hashes([path], self.hashes, self.context.report)
        return _open_side_file(path, self.hashes, self.context)


def copy_checked(path: Path, target: Path, hashes: Mapping[Path, str], context: PullContext) -> None:
    """Copy a GGUF into the store, checking that it is complete, matches its recorded hash and fits on the disk."""
    verify_source_hashes([path], hashes, context.report)
    context.store.require_space(path.stat().st_size)
    copy_file(path, _open_side_file(path, hashes, context).tensors, target, lambda _size_bytes: None)


def _open_side_file(path: Path, hashes: Mapping[Path, str], context: PullContext) -> Gguf:
    return open_local_gguf(path, context.watch, trusts_zeros=context.allow_zeros or has_hubs_hash(path, hashes))


def refuse_unusable(model: Gguf) -> None:
    """Refuse a GGUF that is not a model, or that only Ollama computes correctly."""
    for key in ("general.type", "general.architecture"):
        if kind := _NOT_MODELS.get(str(model.metadata.get(key))):
            raise ModelRefused(f"this GGUF is not a model but {kind}")
    if mark := ollama_mark(model.metadata, (tensor.name for tensor in model.tensors)):
        raise ModelRefused(
            f"it is in Ollama's own dialect of GGUF ({mark}), which llama.cpp misreads; {STANDARD_GGUF_HINT}"
        )
