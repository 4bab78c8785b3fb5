"""Imports a model from a local folder: a safetensors checkpoint, or a model from another meshd store."""

from __future__ import annotations

import os
import shlex
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused, UsageError
from meshd.models.catalog import hub_names
from meshd.models.download.huggingface.hub import SMALL_FILES, missing_config_message
from meshd.models.download.huggingface.hub_choice import is_gguf_model
from meshd.models.download.source_hashes import has_hubs_hash, verify_source_hashes
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import INDEX_FILE, QSPEC_FILE, SINGLE_FILE, read_checkpoint
from meshd.models.formats.manifest import MANIFEST_FILE, read_manifest, tokenizer_sha256
from meshd.models.formats.spec import open_folder, read_spec
from meshd.models.gguf.architectures import SECTION, Survey
from meshd.models.gguf.chunks import chunked_files, refuse_chunks
from meshd.models.gguf.reader import GgufTensor
from meshd.models.quantize.embedders import is_embedder_checkpoint
from meshd.models.quantize.sentence_transformers import CheckpointFiles
from meshd.models.side_files import is_side_file
from meshd.models.sources.paths import fingerprint_of, name_from, passes, path_hint, typed_path
from meshd.models.sources.source import Filled, PullContext, Settle, Source
from meshd.models.sources.steps import existing_path, fill_quantised, index_weights, read_local, read_quantised
from meshd.models.tokenizer.tokenizer_json import SENTENCEPIECE_FILE
from meshd.models.unfinished.local_files import copy_file, local_tensors, require_finished_text
from meshd.vocabulary import is_model_name

_HUB_CACHE_PREFIX: Final = "models--"
_SMALL_FILE_SUFFIXES: Final = (".json", ".jinja", ".txt", ".model")
# These files, along with the weights, are watched for changes during an import.
_MODEL_FILES: Final = (
    *(
        *SMALL_FILES,
        SENTENCEPIECE_FILE,
        SINGLE_FILE,
        INDEX_FILE,
        MANIFEST_FILE,
        "vocab.txt",
        "preprocessor_config.json",
    ),
    *("modules.json", "sentence_bert_config.json", "config_sentence_transformers.json"),
)


@dataclass(frozen=True, slots=True)
class FolderSource(Source):
    """A model source that is a local folder, at the path ``place``.

    This source does not report the size of its weights, because the dtype to run them in may be chosen later.
    """

    KIND = "folder"
    local = True

    @classmethod
    def recognise(cls, text: str, _known: Collection[str], /, *, quantised: bool) -> Source | None:
        path = typed_path(text)
        if path is None:
            return None
        looks_local = text.startswith((".", "~")) or path.is_absolute() or (os.sep != "/" and os.sep in text)
        if passes(path.is_dir) and (looks_local or (path / "config.json").is_file()):
            return replace(_folder(path.resolve()), quantised=quantised)
        if passes(path.is_file) and not hub_names(text):
            refuse_chunks(path)
            raise UsageError(f"{text[:200]!r} {_not_a_model(path)}")
        if looks_local:
            raise UsageError(f"{text[:200]!r}: no such folder{path_hint(path)}")
        return None

    @property
    def is_gguf(self) -> bool:
        return False

    @property
    def checkpoint(self) -> Path:
        return Path(self.place)

    def fingerprint(self) -> str:
        return fingerprint_of(self.checkpoint.iterdir(), quantised=self.quantised)

    def is_embedder_checkpoint(self) -> bool:
        return is_embedder_checkpoint(self.checkpoint)

    def has_hubs_hashes(self) -> bool:
        files = [file for file in self.checkpoint.glob("*.safetensors") if not is_side_file(file.name)]
        return bool(files) and all(has_hubs_hash(file, {}) for file in files)

    def local_files(self) -> Iterable[Path]:
        """Return the model's files, but not the logs and further checkpoints that a training run writes beside them."""
        folders = {self.checkpoint}
        # An invalid ``modules.json`` is ignored here. The import reports it later if it needs that file.
        with suppress(ModelRefused):
            folders.update(self.checkpoint / folder for _, folder in CheckpointFiles(self.checkpoint).modules())
        weights = [file for file in self.checkpoint.glob("*.safetensors") if not is_side_file(file.name)]
        return [*weights, *(folder / name for folder in sorted(folders) for name in _MODEL_FILES)]

    def fill(self, folder: Path, _scratch: Path, settle: Settle, context: PullContext) -> Filled:
        _refuse_damaged(self.checkpoint, context.report)
        if self.mixture:
            return fill_quantised(self, folder, settle, context)
        return Filled(
            survey=_copy_folder(self.checkpoint, folder, settle, context, trusts_zeros=self.origin.trusts_zeros)
        )

    def read_tensors(self, sizes: Mapping[str, int], context: PullContext) -> Iterator[tuple[str, bytes]]:
        path = existing_path(self)
        if self.mixture:
            return read_quantised(self, sizes, context.store)
        tensors = [
            GgufTensor(name, tensor.dtype, tensor.shape, path / tensor.file, tensor.start, tensor.end)
            for name, tensor in read_checkpoint(path).tensors.items()
        ]
        return read_local(self, tensors, sizes)


def _folder(path: Path) -> Source:
    """Return a source named after the folder, or after its repository if it is in the Hugging Face cache.

    Cached folders look like ``models--ORG--NAME/snapshots/COMMIT``.
    """
    if path.name.startswith(_HUB_CACHE_PREFIX) and (path / "snapshots").is_dir():
        main = path / "refs/main"
        commits = [entry.name for entry in (path / "snapshots").iterdir() if not is_side_file(entry.name)]
        path = path / "snapshots" / (main.read_text().strip() if main.is_file() else max(commits, default=""))
    repository = path.parent.parent.name
    if path.parent.name == "snapshots" and repository.startswith(_HUB_CACHE_PREFIX):
        name = repository.removeprefix(_HUB_CACHE_PREFIX).replace("--", "/", 1)
        if is_model_name(name):
            return FolderSource(name, str(path), path.name)
    return FolderSource(name_from(path.name), str(path))


def _not_a_model(file: Path) -> str:
    """Return advice for a user who gave a file that is not named like a GGUF."""
    match file.suffix.lower():
        case ".safetensors" | ".json":
            return f"is one file of a model: give its folder, {file.absolute().parent}"
        case ".zip" | ".tar" | ".gz" | ".7z":
            return "is an archive: unpack it and give the folder"
        case ".crdownload" | ".part":
            return "is an unfinished download: let the browser finish it"
        case ".lnk":
            return "is a Windows shortcut: give the file that it points to"
    link = f"ln -s {shlex.quote(str(file.absolute()))} NAME.gguf && meshd pull ./NAME.gguf"
    # Ollama's blobs, for example, are GGUFs without the extension.
    return f"has no name that ends in .gguf. If it is a GGUF, give it one: {link}"


def _refuse_damaged(place: Path, tell: Progress) -> None:
    """Reject a checkpoint whose files do not match their recorded hashes, or whose text files are incomplete."""
    if (place / "config.json").is_file():
        for text in filter(Path.is_file, (place / name for name in (*SMALL_FILES, INDEX_FILE))):
            require_finished_text(text)
        files = [file for file in (*place.glob("*"), *place.glob("*/*")) if file.is_file()]
        verify_source_hashes(
            [file for file in files if file.suffix in _SMALL_FILE_SUFFIXES or file.name == SINGLE_FILE], {}, tell
        )
        weights = {tensor.file for tensor in read_checkpoint(place).tensors.values()} - {SINGLE_FILE}
        verify_source_hashes([place / name for name in sorted(weights)], {}, tell)


def _copy_folder(
    source: Path, target: Path, settle: Settle, context: PullContext, *, trusts_zeros: bool
) -> Survey | None:
    """Validate a model folder, and copy only the files that the model needs.

    Pickles, code and subfolders are never copied. Returns the `Survey` of a stored GGUF, if it has one.
    """
    if not (source / "config.json").is_file():
        names = [entry.name for entry in source.iterdir()]
        if not any(map(is_gguf_model, names)):
            for whole in chunked_files(names):
                refuse_chunks(source / whole)
        raise ModelRefused(missing_config_message(names, str(source), f"'meshd pull \"{source}/{{file}}\"'"))
    opened = open_folder(source)
    opened.checkpoint.refuse_damaged()
    survey = read_manifest(source).survey if SECTION in opened.config and (source / MANIFEST_FILE).is_file() else None
    read_spec(opened, "", "", survey)
    small = [name for name in (*SMALL_FILES, SENTENCEPIECE_FILE) if (source / name).is_file()]
    if not (source / SINGLE_FILE).is_file() and (source / INDEX_FILE).is_file():
        small.append(INDEX_FILE)
    weights = sorted({tensor.file for tensor in opened.checkpoint.tensors.values()})
    total, done = sum((source / name).stat().st_size for name in (*small, *weights)), 0
    context.store.require_space(total)
    for name in small:
        shutil.copyfile(source / name, target / name)
        done += (source / name).stat().st_size
    settle(target)

    def add(size_bytes: int) -> None:
        nonlocal done
        done += size_bytes
        context.report("copy", done, total)

    tensors = local_tensors(source, opened.checkpoint.tensors.values(), trusts_zeros=trusts_zeros)
    for name in weights:
        copy_file(source / name, tensors, target / name, add)
    index_weights(target)
    qspec = source / QSPEC_FILE
    if qspec.is_file() and (source / MANIFEST_FILE).is_file() and tokenizer_sha256(source) == tokenizer_sha256(target):
        shutil.copyfile(qspec, target / QSPEC_FILE)
    return survey
