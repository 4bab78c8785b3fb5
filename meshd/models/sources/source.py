"""The `Source` interface, through which the store reads a model's weights from some location.

Sources are immutable: a method that learns more returns a new source. An implementation must provide `recognise`,
`fill` and `read_tensors`. The other methods have defaults that suit a single GGUF that every pull reads again. A pull
calls the methods in the order in which they appear here, and handles locking, the manifest, the qspec and installation
itself.

Peers are not sources. They send parts of a finished model by digest, inside the daemon (`models/sharing`). Sources
block, and their dependencies are too large for the daemon. They raise UsageError, ModelNotFound, ModelRefused,
LocalError, StoreFull or OSError.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from meshd.errors import ModelRefused
from meshd.models.download.early_trial import EarlyTrial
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
"""A callback that validates and finalises a folder's config and tokenizer, and may raise to prevent the weight transfer."""

SelectTensors = Callable[[Gguf], Iterable[GgufTensor]]
"""A function that selects the needed tensors of a GGUF, using only its headers."""


@dataclass(frozen=True, slots=True)
class PullContext:
    """The store, callbacks and hub address that a source uses during one pull or repair."""

    store: ModelStore
    report: Progress = lambda *_: None
    warn: Callable[[str], None] = lambda _: None
    endpoint: str | None = None  # This overrides the Hub's URL.
    keepers: KeeperRoom | None = None  # These devices store the layers that do not fit on this disk.
    allow_zeros: bool = False  # This is true if the user confirmed that the local files are complete.
    watch: SourceWatch = field(default_factory=SourceWatch)
    early_trial: EarlyTrial | None = None  # If this is set, the trial run begins while the weights arrive.

    def download_key(self, source: Source) -> str:
        """Return the name of a source's download in the store."""
        return f"{source.place} {self.endpoint or ''}"

    def partial_folder(self, source: Source) -> Path:
        """Return the folder in which a source's downloaded files are stored until the pull succeeds."""
        return self.store.partial(self.download_key(source))


@dataclass(slots=True)
class Filled:
    """The information collected while writing a model into its folder, such as its tensor hashes."""

    # This maps tensor names to SHA-256 hashes, if those were computed while writing.
    hashes: Mapping[str, str] = field(default_factory=dict)
    # This is set if the model was inspected in llama.cpp, which happens only for an unconverted GGUF.
    survey: Survey | None = None
    # This is set if the weights were distributed across the cluster's nodes instead of being stored in the folder.
    spread: SpreadDownload | None = None
    flushed: Collection[str] = ()  # These files are already flushed to disk.
    checksums: Collection[Sha256WithChecksum] = ()  # These fast checksums let the first load skip SHA-256.


@dataclass(frozen=True, slots=True)
class Source(ABC):
    """The location of a model's weights, and the name and format under which to store them."""

    KIND: ClassVar[str]  # This identifies the class in stored files, so it must never change.
    local: ClassVar[bool]  # This is true if the source needs no network.

    name: str
    place: str  # The weights are at this local path or in this Hugging Face repository.
    revision: str = ""  # The model is read from this branch, tag or commit.
    tag: str = ""  # This selects one of the GGUFs at ``place``.
    quantised: bool = False  # If this is true, a GGUF is stored without conversion.
    mixture: str = ""  # If this is set, the checkpoint is quantised to this scheme, such as Q4_K_M.
    # The manifest records this information about the model's origin, for later updates.
    origin: Provenance = field(default_factory=Provenance)
    projector: Path | None = None  # This path is set if the vision projector is not stored next to the GGUF.
    # Local files are verified against these hashes, which another program such as LM Studio recorded.
    hashes: Mapping[Path, str] = field(default_factory=dict)

    @classmethod
    @abstractmethod
    def recognise(cls, text: str, known: Collection[str], /, *, quantised: bool) -> Source | None:
        """Parse ``text`` as a source of this kind, or return None. This never uses the network."""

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
        """The folder or repository from which the quantiser reads a non-GGUF source's weights."""
        raise ModelRefused(f"{self.place} has no checkpoint")

    # --- looking up the stored copy -----------------------------------------------------------------------------------

    def obtainable(self, _context: PullContext, /) -> Source:
        """Return this source, or a fallback for the same model if this one is unavailable."""
        return self

    def fingerprint(self) -> str:
        """Return a string that changes whenever a local source file does, or "" if there are no local files."""
        return ""

    def stored_copy(self, _context: PullContext, /) -> tuple[StoredModel | None, Source]:
        """Return this source's stored model, if any, and the source from which to fetch its missing parts."""
        return None, self

    def opened(self, _context: PullContext, /) -> Source:
        """Return a copy of this source with an open connection, if it needs one, for use in the rest of the pull."""
        return self

    def resolved(self, _context: PullContext, /) -> Source | None:
        """Return this source with its full model name looked up remotely, or None if no lookup is needed."""
        return None

    def newer_than(self, _held: StoredModel, _context: PullContext, /) -> Source | None:
        """Check for a newer version of a stored model, and return an opened source for it, or None if there is none."""
        return None

    def complete(self, _held: StoredModel, _layers: LayerRange | None, _context: PullContext, /) -> StoredModel | None:
        """Fetch a stored model's missing tensors for the given layers, or for all layers if none are given.

        Returns the updated model, or None if the whole model must be pulled again.
        """
        return None

    # --- making a new model -------------------------------------------------------------------------------------------

    def is_embedder_checkpoint(self) -> bool:
        """Return whether the weights are the safetensors checkpoint of an embedding model or reranker."""
        return False

    def has_hubs_hashes(self) -> bool:
        """Return whether the weights are local files with known Hugging Face hashes, which `fill` will verify."""
        return False

    def local_files(self) -> Iterable[Path]:
        """Return the files on this device that `fill` may read. The pull is refused if one changes meanwhile."""
        return ()

    def weight_bytes(self, _context: PullContext, /) -> int:
        """Return the size of the weights without transferring them; 0 if it is not known yet."""
        return 0

    @abstractmethod
    def fill(self, folder: Path, scratch: Path, settle: Settle, context: PullContext, /) -> Filled:
        """Write the model into the empty ``folder``.

        Implementations write the config and tokenizer files, call ``settle``, and then write the weights. The temporary
        folder ``scratch`` exists until the model is installed.
        """

    def files_beside(self, _context: PullContext, /) -> FilesBeside | None:
        """Return the files stored next to the model's GGUF, which may include a vision projector or a draft head."""
        return None

    def pinned(self) -> Source:
        """Return a copy of this source that records the exact revision and file versions that the pull has read."""
        return self

    # --- repair and eviction, which do not open the source first ------------------------------------------------------

    @abstractmethod
    def read_tensors(self, sizes: Mapping[str, int], context: PullContext, /) -> Iterator[tuple[str, bytes]]:
        """Yield the named tensors in chunks, for a repair. Raises `tensor_changed` if a size differs from ``sizes``."""

    def still_has(self, _manifest: Manifest, _endpoint: str | None, /) -> bool:
        """Return whether a stored model could be downloaded again now, so that its last copy may be evicted."""
        return False


class FilesBeside(Protocol):
    """The files in the folder or repository of a model's GGUF."""

    # If this is true and there is only one model, all files belong to it regardless of their names.
    are_published_together: ClassVar[bool]

    def model_file(self) -> str:
        """Return the name of the model's own file."""

    def names(self) -> list[str]:
        """Return the names of all files."""

    def is_placeholder(self, name: str, /) -> bool:
        """Return whether a file is an empty placeholder for one that was never uploaded."""

    def header(self, name: str) -> Gguf:
        """Return a GGUF's metadata and list of tensors, without transferring the rest."""

    def copy(self, name: str, target: Path) -> None:
        """Copy a file to ``target``, verifying its hash if one is known."""

    def open(self, name: str, scratch: Path, select: SelectTensors, /) -> Gguf:
        """Open a GGUF so that the tensors chosen by ``select`` can be read as long as ``scratch`` exists.

        `Source.fill` verifies the main model file. This method verifies any other file, unless only part of that file
        is transferred.
        """


def tensor_changed(source: Source, name: str) -> ModelRefused:
    """Return the error for a source tensor that no longer matches the stored model."""
    return ModelRefused(f"{source.place} does not have {name} as it was stored")
