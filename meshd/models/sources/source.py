"""The `Source` contract between the store and a place that has a model's weights.

A source is a value: a method that learns more about it returns a new one. It must `recognise` its names, `fill` a folder and
`read_tensors` again. The other methods have defaults, which suit one GGUF that every pull reads anew. A pull calls them in the
order of this page, and itself sees to locks, the manifest, the qspec and the installation.

A neighbour is no source: it sends parts of a finished model by digest, inside the daemon (`models/sharing`).
Blocking, and too large for the daemon. Errors: UsageError, ModelNotFound, ModelRefused, LocalError, StoreFull, OSError.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.files import Progress
from meshd.models.formats.manifest import Manifest, Provenance
from meshd.models.gguf.architectures import Survey
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.models.source_watch import SourceWatch
from meshd.models.spread.download import KeeperRoom, SpreadDownload
from meshd.models.storage.checksums import Sha256WithChecksum
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange

Settle = Callable[[Path], None]
"""Checks and completes a folder that has a model's small files. It raises to refuse the model before its weights come."""

SelectTensors = Callable[[Gguf], Iterable[GgufTensor]]
"""Returns the tensors that are needed of a GGUF, judging by its headers alone."""


@dataclass(frozen=True, slots=True)
class PullContext:
    """The store, callbacks and hub address that a source uses during one pull or repair."""

    store: ModelStore
    report: Progress = lambda *_: None
    warn: Callable[[str], None] = lambda _: None
    endpoint: str | None = None  # the hub's address, if not the usual one
    keepers: KeeperRoom | None = None  # the devices that store the layers which this disk cannot hold
    allow_zeros: bool = False  # the user says that local files are finished
    watch: SourceWatch = field(default_factory=SourceWatch)

    def download_key(self, source: Source) -> str:
        """Return the name of a source's download in the store."""
        return f"{source.place} {self.endpoint or ''}"

    def partial_folder(self, source: Source) -> Path:
        """Return the folder that keeps a source's downloads until its pull has succeeded."""
        return self.store.partial(self.download_key(source))


@dataclass(slots=True)
class Filled:
    """The result of writing a model into its folder, such as its tensors' hashes and its survey."""

    hashes: Mapping[str, str] = field(default_factory=dict)  # of the tensors, if writing them gave these
    survey: Survey | None = None  # of a GGUF that stays one
    spread: SpreadDownload | None = None  # it has the weights, and the folder has none
    flushed: Collection[str] = ()  # the files that would outlast a power cut already
    checksums: Collection[Sha256WithChecksum] = ()  # with them, the first load needs no SHA-256


@dataclass(frozen=True, slots=True)
class Source(ABC):
    """A place that has a model's weights, and the name and form in which they are to be stored."""

    KIND: ClassVar[str]  # names the class in stored files, so it never changes
    local: ClassVar[bool]  # it is read without a network

    name: str
    place: str  # such as a path or a repository
    revision: str = ""  # a branch, a tag or a commit
    tag: str = ""  # which of the GGUFs at ``place``
    quantised: bool = False  # a GGUF stays as it is
    mixture: str = ""  # the `checkpoint` is quantised to this, such as Q4_K_M
    origin: Provenance = field(default_factory=Provenance)  # goes into the manifest
    projector: Path | None = None  # of a GGUF that has it elsewhere than beside it
    hashes: Mapping[Path, str] = field(default_factory=dict)  # that another program has recorded for local files

    @classmethod
    @abstractmethod
    def recognise(cls, text: str, known: Collection[str], /, *, quantised: bool) -> Source | None:
        """Return the source that a user means by ``text``, or None if it is of another kind. It never uses the network."""

    @classmethod
    def has_made(cls, manifest: Manifest) -> bool:
        """Return whether a stored model came from a source of this kind."""
        return manifest.source.startswith(f"{cls.KIND}:")

    @property
    def is_gguf(self) -> bool:
        """Whether the weights at ``place`` are a GGUF."""
        return True

    @property
    def checkpoint(self) -> Path | HubRepository:
        """Where the quantiser reads the weights of a source that is no GGUF."""
        raise ModelRefused(f"{self.place} has no checkpoint")

    # --- finding what the store has of it -----------------------------------------------------------------------------

    def obtainable(self, _context: PullContext, /) -> Source:
        """Return this source, or another of the same model if this one cannot be had."""
        return self

    def fingerprint(self) -> str:
        """Return a text that changes when a file of a local source does; "" if there is none."""
        return ""

    def stored_copy(self, _context: PullContext, /) -> tuple[StoredModel | None, Source]:
        """Return the stored model that this source stands for, if any, and the source of the parts that it lacks."""
        return None, self

    def opened(self, _context: PullContext, /) -> Source:
        """Return the source with the connection that the rest of the pull shares."""
        return self

    def resolved(self, _context: PullContext, /) -> Source | None:
        """Return the source under its full name, if that must be looked up at the source; else None."""
        return None

    def newer_than(self, _held: StoredModel, _context: PullContext, /) -> Source | None:
        """Return the opened source of a newer version of a stored model, if there is one."""
        return None

    def complete(self, _held: StoredModel, _layers: LayerRange | None, _context: PullContext, /) -> StoredModel | None:
        """Add the missing tensors of some layers (None: all) to a stored model. Returns None if it must be pulled whole."""
        return None

    # --- making a new model -------------------------------------------------------------------------------------------

    def is_embedder_checkpoint(self) -> bool:
        """Return whether the weights are an embedder's checkpoint."""
        return False

    def has_hubs_hashes(self) -> bool:
        """Return whether the weights are local files that `fill` compares with the hub's hashes."""
        return False

    def local_files(self) -> Iterable[Path]:
        """Return the files on this device that `fill` may read. The pull is refused if one changes meanwhile."""
        return ()

    def weight_bytes(self, _context: PullContext, /) -> int:
        """Return the size of the weights without transferring them; 0 if it is not known yet."""
        return 0

    @abstractmethod
    def fill(self, folder: Path, scratch: Path, settle: Settle, context: PullContext, /) -> Filled:
        """Put the model into the empty ``folder``: its small files, then a call of ``settle``, then its weights.

        The folder ``scratch`` lasts until the model is installed.
        """

    def files_beside(self, _context: PullContext, /) -> FilesBeside | None:
        """Return the files among which a projector or a draft head may be."""
        return None

    def pinned(self) -> Source:
        """Return the source, pinned to the ``revision`` and ``origin`` from which `fill` read the model."""
        return self

    # --- later, on a source that is not opened ------------------------------------------------------------------------

    @abstractmethod
    def read_tensors(self, sizes: Mapping[str, int], context: PullContext, /) -> Iterator[tuple[str, bytes]]:
        """Yield the named tensors in pieces, for a repair. Raises `tensor_changed` if one lacks its size in ``sizes``."""

    def still_has(self, _manifest: Manifest, _endpoint: str | None, /) -> bool:
        """Return whether a stored model could be downloaded again now, so that its last copy may be evicted."""
        return False


class FilesBeside(Protocol):
    """The files in the folder or repository of a model's GGUF."""

    are_published_together: ClassVar[bool]  # so those of a single model belong to it, whatever their names

    def model_file(self) -> str:
        """Return the name of the model's own file."""

    def names(self) -> list[str]:
        """Return the names of all files."""

    def is_placeholder(self, name: str, /) -> bool:
        """Return whether a file only stands in for one that was never uploaded."""

    def header(self, name: str) -> Gguf:
        """Return a GGUF's metadata and list of tensors, without transferring the rest."""

    def copy(self, name: str, target: Path) -> None:
        """Copy a file to ``target``, checked against its stated hash."""

    def open(self, name: str, scratch: Path, select: SelectTensors, /) -> Gguf:
        """Open a GGUF so that the selected tensors can be read as long as ``scratch`` exists.

        The model's own file is checked by `Source.fill`. Any other is checked here, unless only a part of it is transferred.
        """


def tensor_changed(source: Source, name: str) -> ModelRefused:
    """Return the error for a tensor that is no longer what was stored."""
    return ModelRefused(f"{source.place} does not have {name} as it was stored")
