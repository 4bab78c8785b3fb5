"""The model store, which holds the folders of installed models and their names.

The layout under the root (``<state-dir>/models``) is::

    .meshd-store          distinguishes the store from an empty mount point (`store_folder.py`)
    registry.json         maps names to folders (`registry.py`)
    m-<digest>/           one installed model, with its backup (`backup.py`) and repair log (`repair_log.py`)
    new-PID-*, old-PID-*  folders being installed or removed; `sweep` cleans up after crashes
    served-PID-m-*        keeps a served model's folder even if its name is reassigned
    partial/<hash>/       the data of an incomplete download (`downloads.py`)
    imported-<hash>       caches the digest of a model imported from local files
    checked/              caches the startup checks that engines passed (`inference/passed_checks.py`)
    .*.claim              marks a file or folder as in use by a live process (`claims.py`)
    *.lock                held while the registry changes, or while a source is pulled

Invariants: a name is looked up, never used as a path. A model is installed by one atomic rename. Installed weights
change only through a repair, and removal unlinks them, so a worker's memory mapping stays valid. The user's own files
anywhere under the root are left alone (`own_files.py`).

All calls block, and may raise ModelNotFound, ModelRefused, StoreFull, StoreMissing or StateError.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import Conflict, MeshdError, ModelNotFound, ModelRefused, StoreFull, UsageError
from meshd.models.download.carry_over import carry_over
from meshd.models.dtypes import GGUF, SAFETENSORS
from meshd.models.files import MIN_FREE_BYTES, FileLock, disk_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, QSPEC_FILE, parse_json_untrusted, read_capped
from meshd.models.formats.forms import preserve_shardability, take_form
from meshd.models.formats.manifest import MANIFEST_FILE, Manifest, SidecarRecord, as_dtype, format_of, read_manifest
from meshd.models.formats.qspec import TEMPORARY_QSPEC_FILE
from meshd.models.formats.spec import ModelFolder, open_folder, with_session_memory
from meshd.models.gguf.architectures import GgufFacts, division_of, facts_of, stride_of, why_no_q8
from meshd.models.gguf.division import TABLE
from meshd.models.gguf.embedder import EmbedderSpec, embedder_in
from meshd.models.hash_model import HashModel
from meshd.models.names import (
    deletion_hint,
    exact_model,
    find_model,
    names_of_digest,
    nearest_model,
    spellings_of,
    without_host,
)
from meshd.models.side_files import is_side_file
from meshd.models.sizes.experts import experts_in, with_experts, with_table
from meshd.models.sizes.kv_budget import with_kv_type
from meshd.models.sizes.projector import with_projector
from meshd.models.storage import backup, own_files
from meshd.models.storage.claims import claimed, claims_on, cross_machine_lock, is_in_use
from meshd.models.storage.downloads import PartialDownload, PartialDownloads
from meshd.models.storage.registry import Registry, RegistryEntry, fallback_name, give_name
from meshd.models.storage.store_folder import StoreFolder
from meshd.system.deletion import delete_own, entries, is_real_file, size_of
from meshd.system.full_disk import is_full
from meshd.vocabulary import MB, Q8, ModelSpec, Stride, is_model_name, stored_name

# This glob matches the GGUF copies of layer ranges that were made for llama.cpp (see `own_files.SLICE_FILE`).
SLICE_FILES: Final = "slice-*.gguf"
# This matches the marker file of a model that is being served, and captures the PID and the model's folder.
_MARKER: Final = re.compile(r"served-(\d+)-(m-[0-9a-f]{32})")


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model in the store, under the requested name. If the name ends in ``@dtype``, ``spec`` describes that variant."""

    name: str
    path: Path
    spec: ModelSpec
    manifest: Manifest

    @property
    def qspec(self) -> Path:
        """The path of the model's file of reference outputs (qspec), which need not exist."""
        return self.path / QSPEC_FILE

    @property
    def disk_bytes(self) -> int:
        return size_of(own_files.of_model(self.path.resolve()))

    @property
    def quantisation(self) -> str | None:
        """The GGUF quantisation, such as Q4_K_M; None for other formats. Raises ModelRefused."""
        return facts.quantisation if (facts := self._gguf_facts()) else None

    @property
    def stride(self) -> Stride:
        """The allowed shard boundaries, as a step size or as explicit layer numbers. Raises ModelRefused."""
        return stride_of(facts.values) if (facts := self._gguf_facts()) else 1

    @property
    def planned_spec(self) -> ModelSpec:
        """Return the model's spec for planning, with the sizes of its experts and of its sessions' memory.

        Raises ModelRefused.
        """
        facts = self._gguf_facts()
        if facts is None:
            return self.spec
        shapes = {name: record.shape for name, record in self.manifest.tensors.items()}
        spec = with_experts(with_session_memory(self.spec, facts), experts_in(self.spec, facts.values, shapes))
        table = shapes.get(f"{TABLE}.weight")
        # The per-layer embedding table is excluded from the memory estimate only for a model with explicit shard
        # boundaries (`Division`). For other models it counts as memory, as it does in earlier releases.
        if table is None or division_of(facts.values) is None:
            return spec
        return with_table(spec, math.prod(table))

    @property
    def no_q8(self) -> str:
        """The reason why the model's KV cache cannot be quantised to q8, or "" if it can. Raises ModelRefused."""
        facts = self._gguf_facts()
        if facts is None:
            return "only a GGUF can, and this model is computed by torch"
        return "an embedder keeps none" if self.embedder else why_no_q8(facts.values)

    @property
    def architecture(self) -> str:
        """llama.cpp's name for the model's architecture, or "" if the model is not a GGUF. Raises ModelRefused."""
        facts = self._gguf_facts()
        return facts.architecture if facts else ""

    @property
    def needs_llama(self) -> str:
        """The value of ``--llama`` that the model was surveyed with, or "" if the pinned llama.cpp runs it."""
        return self.manifest.survey.needs_llama if self.manifest.survey else ""

    def _gguf_facts(self) -> GgufFacts | None:
        if self.spec.dtype not in GGUF:
            return None
        with disk_errors(self.path):
            config = parse_json_untrusted(read_capped(self.path / "config.json", JSON_CAP_BYTES), "config.json")
        return facts_of(config, self.manifest.survey)

    @property
    def embedder(self) -> EmbedderSpec | None:
        """The model's `EmbedderSpec`, or None for a generative model. Raises ModelRefused."""
        return embedder_in(self.path) if self.spec.dtype in GGUF else None

    def open(self) -> ModelFolder:
        """Read the model's config and tensor headers. Raises ModelRefused or StateError."""
        with disk_errors(self.path.parent):
            return open_folder(self.path)


@dataclass(frozen=True, slots=True)
class LocalModel:
    """A model that this node can load, either from ``folder`` or as a synthetic test model (``rehearsal``).

    ``quantisation`` is set only for a GGUF.
    """

    spec: ModelSpec
    folder: Path | None = None
    rehearsal: HashModel | None = None
    quantisation: str | None = None
    stride: Stride = 1
    projector: SidecarRecord | None = None
    embedder: EmbedderSpec | None = None
    draft_head: SidecarRecord | None = None
    divided: bool = False  # This is true if the model can be sharded, although earlier releases run it only unsharded.
    no_q8: str = ""  # If the KV cache cannot be quantised to q8, this says why.
    manifest_format: int = 0  # Only nodes that read this manifest format can run the model.
    # These are the bytes of one recurrent state in each layer, if the spec counts the states as part of the weights.
    surveyed_states: tuple[int, ...] = ()
    architecture: str = ""  # This is set only for a GGUF.
    needs_llama: str = ""  # This is `Survey.needs_llama`.

    @classmethod
    def stored(cls, model: StoredModel) -> LocalModel:
        """Build a `LocalModel` from a model in the store."""
        return cls(
            model.planned_spec,
            model.path,
            quantisation=model.quantisation,
            stride=model.stride,
            projector=model.manifest.projector,
            embedder=model.embedder,
            draft_head=model.manifest.draft_head,
            divided=model.manifest.divided,
            no_q8=model.no_q8,
            manifest_format=format_of(model.manifest),
            surveyed_states=tuple(model.manifest.survey.states) if model.manifest.survey else (),
            architecture=model.architecture,
            needs_llama=model.needs_llama,
        )

    @property
    def task(self) -> str:
        """The task of an embedding model or reranker, as in `Offer.task`, or "" for a generative model."""
        return self.embedder.task if self.embedder else ""

    def kv_refusal(self, kv_type: str | None) -> str:
        """Return an error message if the model does not support this KV cache type, or else ""."""
        return f"{self.spec.name} cannot have its KV cache in q8: {self.no_q8}" if kv_type == Q8 and self.no_q8 else ""

    def check_kv_type(self, kv_type: str | None) -> None:
        """Raise UsageError if the model cannot have the KV type that ``--kv-type`` asks for."""
        if refusal := self.kv_refusal(kv_type):
            raise UsageError(f"--kv-type: {refusal}")

    def with_kv_type(self, kv_type: str) -> LocalModel:
        """Return a copy of the model that uses this KV cache type."""
        return replace(self, spec=with_kv_type(self.spec, kv_type))

    def within(self, context: int | None) -> LocalModel:
        """Return a copy of the model whose local sessions are limited to ``context`` tokens."""
        if context is None or context >= self.spec.context:
            return self
        return replace(self, spec=replace(self.spec, context=context))


class ModelStore:
    """The installed models under one root folder, which processes on several devices may share.

    ``state`` is the state folder, which `StoreFolder` uses to detect a missing disk.
    """

    def __init__(self, root: Path, state: Path | None = None) -> None:
        self.root = root
        self.folder = StoreFolder(root, state)
        self.downloads = PartialDownloads(self.folder)
        self._registry = Registry(root, self.folder)
        self._retained: dict[Path, contextlib.ExitStack] = {}
        self._evict: Callable[[int], None] | None = None

    @classmethod
    def under(cls, state_dir: Path) -> ModelStore:
        """Return the default store inside a state folder."""
        return cls(state_dir / "models", state_dir)

    def names(self) -> list[str]:
        """Return the names of all installed models, including unreadable ones."""
        return sorted(self._registry.read())

    def digests(self) -> dict[str, str]:
        """Return the digest for each name. This is fast, because it reads no manifests."""
        return {name: entry.digest for name, entry in self.registered().items()}

    def registered(self) -> dict[str, RegistryEntry]:
        """Return the registry entry of each model name, from a single read of the registry file."""
        return self._registry.entries()

    def folder_of(self, name: str) -> Path:
        """Return the folder of a registered name, even if the model is unreadable."""
        return self.root / self._registry.read()[name]

    def models(self) -> list[StoredModel]:
        """Return all readable installed models, sorted by name."""
        return [model for name in sorted(self._registry.read()) if (model := self._read(name)) is not None]

    def name_of(self, given: str) -> str:
        """Resolve a typed name to a stored name (see `find_model`), or return ``given`` if nothing matches."""
        base, at, dtype = without_host(given).partition("@")
        return f"{find_model(base, self._registry.read()) or base}{at}{dtype.lower()}"

    def find(self, name: str) -> StoredModel | None:
        """Return the model with this exact name, which may end in ``@dtype``, or None if there is none.

        This reads and validates the manifest, which takes milliseconds, or 0.1 s with 50,000 tensors. Callers should
        keep the result.
        """
        if not is_model_name(name):
            return None
        base, _, dtype = name.partition("@")
        model = self._read(base)
        if model is None or not dtype:
            return model
        if dtype not in SAFETENSORS or model.spec.dtype not in SAFETENSORS:
            return None
        return replace(model, name=name, spec=replace(as_dtype(model.spec, dtype), name=name))

    def get(self, name: str) -> StoredModel:
        """Return the model that a typed name refers to. Raises ModelNotFound with a hint on how to get it."""
        model = self.find(self.name_of(name))
        if model is not None:
            return model
        if not is_model_name(name):
            raise ModelNotFound(f"{name[:200]!r} is not a model name")
        base, _, dtype = name.partition("@")
        if dtype and dtype.lower() not in SAFETENSORS:
            raise ModelNotFound(f"no model {name!r}: {dtype!r} is not one of {', '.join(SAFETENSORS)}")
        if (meant := self.name_of(base)) in self._registry.read() and self._read(meant) is None:
            raise ModelNotFound(f"{meant} cannot be read from {self.root}: 'meshd verify {meant}' says why")
        hint = nearest_model(base, self._registry.read()) or f": 'meshd pull {base}' fetches it"
        raise ModelNotFound(f"no model {name!r} in {self.root}{hint}")

    def by_digest(self, digest: str) -> StoredModel | None:
        """Return the model or dtype variant with this digest, under its shortest name, or None."""
        for model in sorted(self.models(), key=lambda model: len(model.name)):
            if model.spec.digest == digest:
                return model
            for dtype in SAFETENSORS if model.spec.dtype in SAFETENSORS else ():
                if as_dtype(model.spec, dtype).digest == digest:
                    return self.find(f"{model.name}@{dtype}")
        return None

    def prefer(self, name: str, digest: str) -> str | None:
        """Point ``name`` at the stored model with ``digest``, which may be a dtype variant's.

        If another model had that name, it is kept under its `fallback_name`, which is returned. Raises ModelNotFound.
        """
        name = stored_name(name)
        with self._changing():
            model, registry = self.by_digest(digest), self._registry.read()
            if model is None:
                raise ModelNotFound(f"no model {digest} in {self.root}")
            if registry.get(name) == model.path.name:
                return None
            former = give_name(registry, name, model.path.name)
            self._registry.write(registry)
        return former

    def exact_names(self, given: str) -> list[str]:
        """Return the names to delete for ``given``: the matching name, or all names of a matching digest.

        Names are matched by `exact_model`, and digests as `meshd list` shows them. The names and ids of partial
        downloads match too.
        """
        known = {*self.names(), *self.download_names()}
        name = exact_model(given, [*known, *self.removed_names()])
        if name is not None:
            return [name] if name in known else []
        return names_of_digest(given, self.digests())

    def remove(self, name: str, digest: str | None = None) -> int:
        """Remove a model and its abandoned downloads, even if it is damaged or the disk is full.

        Returns the bytes freed, which is 0 if another name shares the files. ``name`` is resolved by `exact_names`. If
        ``digest`` is given, only that exact name is removed, and only if it still refers to that digest.

        Raises ModelNotFound for an unknown or already removed name, and for a ``@dtype`` variant, which has no files.
        Raises Conflict if the model exists only as a running download.
        """
        # A store that does not exist is handled before locking, because taking the lock would create it.
        if not self.folder.exists() and not self.download_names():
            raise self.not_found(name)
        with self._changing():
            registry = self._registry.read()
            names = self.exact_names(name)
            means_another = digest is not None and registry.get(name) != f"m-{digest}"
            if not names or means_another:
                raise self.not_found(name)
            if names[0] not in registry:
                return self._remove_downloads(names[0])
            freed_bytes = sum(self.downloads.delete(download) for each in names for download in self.downloads_of(each))
            return freed_bytes + self._unregister(names, registry)

    def remove_downloads(self, name: str) -> int:
        """Delete the unfinished downloads with this name or id, and return the bytes freed.

        A stored model of that name stays.
        """
        with self._changing():
            return self._remove_downloads(name)

    def _remove_downloads(self, name: str) -> int:
        downloads = self.downloads_of(name)
        if not downloads:
            raise self.not_found(name)
        freed_bytes = sum(map(self.downloads.delete, downloads))
        if not freed_bytes:
            raise Conflict(f"{name} is being downloaded: stop that first")
        registry = self._registry.read()
        if name not in registry:
            self._unregister([name], registry)
        return freed_bytes

    def downloads_of(self, name: str) -> list[PartialDownload]:
        """Return the unfinished downloads with exactly this model name or download id."""
        return [download for download in self.downloads.all() if name in (*download.names, download.id)]

    def download_names(self) -> set[str]:
        """Return the names and ids of all partial downloads."""
        return {name for download in self.downloads.all() for name in (*download.names, download.id)}

    def removed_names(self) -> list[str]:
        """Return the deleted model names that could be confused with an existing one, such as ``poet`` and ``Poet``."""
        return self._registry.removed_names()

    def _unregister(self, names: list[str], registry: dict[str, str], but: Collection[str] = ()) -> int:
        """Remove ``names``, delete the folders left without a name except those in ``but``, and return the bytes freed."""
        staying = {name: folder for name, folder in registry.items() if name not in names}
        others = {*staying, *self.download_names()} - set(names)
        ambiguous = [name for name in names if spellings_of(name, others)]
        if staying == registry and not ambiguous:
            return 0
        unnamed = set(registry.values()) - {*staying.values(), *but}
        files = [path for folder in unnamed for path in own_files.of_model(self.root / folder)]
        freed_bytes = size_of(files)
        files += [path for path in self.root.glob("imported-*") if own_files.folder_of_receipt(path) in unnamed]
        try:
            self._registry.write(staying, ambiguous)
        except OSError as error:
            if not is_full(error):
                raise
            # The files are deleted first, to free space for the registry. A crash here leaves a damaged model, which
            # can be removed again.
            self._discard(files)
            self._registry.write(staying, ambiguous, even_if_full=True)
        self._discard(files)
        return freed_bytes

    def not_found(self, name: str) -> ModelNotFound:
        """Return the error for an attempt to delete a name that is not in the store."""
        names = self.names()
        base, variant, _ = name[:200].partition("@")
        if variant and base in names:
            hint = f": {base} has the files of every dtype"
        else:
            hint = (
                deletion_hint(base, [*names, *(each.name for each in self.downloads.all())]) or ": see `meshd models`"
            )
        return ModelNotFound(f"no model {name[:200]!r} in {self.root}{hint}")

    @contextlib.contextmanager
    def new_folder(self, needed_bytes: int = 0) -> Iterator[Path]:
        """Yield an empty folder to build a model in, and delete it afterwards unless `install` moved it.

        Raises StoreFull if the disk is full.
        """
        self.folder.make()
        self.require_space(needed_bytes)
        folder = own_files.temporary_path(self.root, "new")
        with disk_errors(self.root), claimed(folder):
            folder.mkdir()
            try:
                yield folder
            finally:
                shutil.rmtree(folder, ignore_errors=True)

    def install(
        self,
        folder: Path,
        name: str,
        warn: Callable[[str], None] = lambda _text: None,
        *,
        replaces: bool = True,
        flushed: Collection[str] = (),
    ) -> StoredModel:
        """Install a finished folder, including its manifest, as ``name`` by flushing and renaming it atomically.

        If the store already has that digest, the new folder replaces the old one and inherits its extra files
        (`carry_over`). If ``replaces`` is false, Conflict is raised instead. ``flushed`` lists the files that are
        already flushed. A different model with the same name is kept under its `fallback_name` until `give_up` removes
        it.
        """
        if not is_model_name(name) or "@" in name or name.startswith("hash:"):
            raise ModelRefused(f"{name[:200]!r} cannot name a stored model")
        target = self.root / f"m-{read_manifest(folder).spec.digest}"
        carried = _versions_in(target)
        # This slow step runs before taking the lock, so that it does not block other processes.
        self._make_ready(folder, target, name, warn, flushed)
        with self._changing(), contextlib.ExitStack() as until_named:
            registry = self._registry.read()
            if not replaces and any(self._read(each) for each, its in registry.items() if its == target.name):
                raise Conflict(f"another process has installed {name} meanwhile")
            if os.path.lexists(target):
                with backup.locked(target) if target.is_dir() else contextlib.nullcontext():
                    # The preparation is repeated if the installed folder changed before the lock was taken, for example
                    # because a layer was added.
                    if _versions_in(target) != carried:
                        self._make_ready(folder, target, name, warn, flushed)
                    self._replace(target, folder)
            else:
                until_named.enter_context(claimed(target))
                folder.rename(target)
            try:
                system.flush(self.root)
                give_name(registry, name, target.name)
                self._registry.write(registry)
            except (OSError, MeshdError):
                # Registering can fail on a full disk. The folder is deleted, because no command would list it without a
                # name.
                if target.name not in {*self._registry.read().values(), *self._served()}:
                    self._discard(own_files.of_model(target))
                raise
        return self.get(name)

    def give_up(self, name: str, digest: str) -> None:
        """Remove the name of a model that was replaced, provided that ``name`` still refers to ``digest``.

        The caller must have checked that the eviction rules allow this. The files are deleted once the model has no
        names left and no process serves it.
        """
        with self._changing():
            registry = self._registry.read()
            if registry.get(name) == f"m-{digest}":
                self._unregister([name], registry, but=self._served())

    def _make_ready(
        self, folder: Path, target: Path, name: str, warn: Callable[[str], None], flushed: Collection[str]
    ) -> None:
        """Prepare a new model ``folder`` to be installed at ``target``.

        This adds the files that only the existing ``target`` has, backs up the metadata files, and flushes the folder
        to disk.
        """
        set_aside_as = fallback_name(name, target.name.removeprefix("m-"))
        sharing = [each for each, its in self._registry.read().items() if its == target.name and each != set_aside_as]
        if preserve_shardability(target, folder) and not read_manifest(folder).divided:
            warn(f"{name} stays whole, as an earlier version has stored it: to shard it, delete it and pull it again")
        for part in carry_over(target, folder, adds_a_name=bool(sharing) and name not in sharing):
            warn(f"{name} has the weights of {sharing[0]}, so it gets its {part} too, and not its own")
        backup.back_up(folder)
        for entry in (*folder.iterdir(), folder):
            if not is_side_file(entry.name) and entry.name not in flushed:
                system.flush(entry)

    def change_form(self, digest: str, other: Manifest) -> None:
        """Make a stored model shardable or unshardable, to match the manifest ``other`` (see `take_form`)."""
        folder = self.root / f"m-{digest}"
        with self._changing():
            with backup.changing(folder):
                take_form(folder, other)
                system.flush(folder / MANIFEST_FILE)
            os.utime(self.root)  # Daemons watch this timestamp to detect changes to the store.

    def retain(self, folder: Path) -> None:
        """Protect a model's folder from deletion while this process uses it, even if its name is given to another model."""
        self.folder.make()
        with disk_errors(self.root):
            self._retained.setdefault(folder, contextlib.ExitStack()).enter_context(claimed(self._marker(folder)))
            self._marker(folder).touch()

    def is_retained(self, folder: Path) -> bool:
        """Whether a running process serves the model in that folder."""
        with disk_errors(self.root):
            return folder.name in self._served()

    def release(self, folder: Path) -> None:
        """Undo `retain`, and delete the folder if no name refers to it any more."""
        marker = self._marker(folder)
        with disk_errors(self.root):
            self._retained.pop(folder, contextlib.ExitStack()).close()
            # The marker's name contains the PID, which a process in another container may share. It is deleted only if
            # no other process uses it.
            if not claims_on(marker):
                marker.unlink(missing_ok=True)
        self.sweep()

    def _marker(self, folder: Path) -> Path:
        return self.root / f"served-{os.getpid()}-{folder.name}"

    def _served(self) -> set[str]:
        """Return the folders that running processes retain, and delete the markers of processes that have exited."""
        found = set()
        for marker in self.root.glob("served-*-m-*"):
            named = _MARKER.fullmatch(marker.name)
            if named and is_in_use(marker, int(named[1])):
                found.add(named[2])
            elif named and not size_of([marker]):
                delete_own(self.root, [marker, *claims_on(marker)])
        return found

    def add_qspec(self, model: StoredModel, qspec: Path) -> None:
        """Atomically move a file of reference outputs (qspec) from a temporary folder into an installed model."""
        with disk_errors(self.root):
            system.flush(qspec)  # Flushing before taking the lock avoids blocking other processes.
        with disk_errors(self.root), backup.changing(model.path):
            system.replace(qspec, model.qspec)
            system.flush(model.path)

    @contextlib.contextmanager
    def qspec_draft(self, spec: ModelSpec) -> Iterator[Path]:
        """Yield the temporary path for recording a model's reference outputs (qspec).

        The path is always the same for a model, so an interrupted recording can resume.
        """
        with self.downloads.running(_recording_key(spec), spec.name):
            yield self.partial(_recording_key(spec)) / TEMPORARY_QSPEC_FILE

    def finish_qspec_draft(self, spec: ModelSpec) -> None:
        """Schedule the files left from recording reference outputs for deletion when the `qspec_draft` block exits."""
        self.downloads.finish(_recording_key(spec))

    def partial(self, key: str) -> Path:
        """Return the folder of a resumable download (see `PartialDownloads`)."""
        return self.downloads.folder(key)

    def receipt(self, fingerprint: str) -> Path:
        """Return the path of the file that records the digest of the model imported from files with this fingerprint."""
        return self.root / f"imported-{hashlib.sha256(fingerprint.encode()).hexdigest()[:24]}"

    def pull_lock(self, source: str) -> FileLock:
        """Return the lock that is held while ``source`` is pulled: a second pull waits and then finds the model."""
        self.folder.make()
        return FileLock(self.root / f"pull-{hashlib.sha256(source.encode()).hexdigest()[:24]}.lock")

    def short_bytes(self, needed_bytes: int) -> int:
        """Return how many bytes must be freed for ``needed_bytes`` and the free-space reserve to fit on the disk."""
        return max(needed_bytes + MIN_FREE_BYTES - self._free_bytes(), 0) if needed_bytes else 0

    @contextlib.contextmanager
    def evicting(self, evict: Callable[[int], None]) -> Iterator[None]:
        """Inside this block, `require_space` calls ``evict`` with the needed bytes before it raises StoreFull."""
        self._evict = evict
        try:
            yield
        finally:
            self._evict = None

    def require_space(self, needed_bytes: int) -> None:
        """Raise StoreFull unless ``needed_bytes`` plus the free-space reserve are available."""
        if self._evict is not None and self.short_bytes(needed_bytes):
            self._evict(needed_bytes)
        if short_bytes := self.short_bytes(needed_bytes):
            sizes = f"{needed_bytes // MB} MB are needed and {self._free_bytes() // MB} MB are free"
            raise StoreFull(f"{self.root}: {sizes} ({-(-short_bytes // MB)} MB short): `meshd rm NAME` frees space")

    def _free_bytes(self) -> int:
        self.folder.check()
        with disk_errors(self.root):
            return shutil.disk_usage(self.root).free

    def sweep(self) -> None:
        """Clean up the store after a crash. This runs at daemon start and before each pull.

        It restores models whose replacement was interrupted, and removes deleted models and the temporary folders of
        processes that have exited.
        """
        with disk_errors(self.root):
            is_new = not self.folder.exists() and not any(map(own_files.creator_pid, self.root.glob("new-*")))
            # A new store is not created here, because its folder may be the mount point of a disk that is not mounted
            # yet.
            if is_new and not self.folder.is_on_a_disk_of_its_own():
                return
        with self._changing():
            written = self._registry.written()
            used = {*written.values(), *self._served()} if written is not None else None
            if used is not None:
                used |= self._adopt_strays(used)
            # Reverse order handles old-* folders first, since they may restore a model.
            for entry in sorted(self.root.iterdir(), reverse=True):
                self._sweep(entry, used)
            self._discard([self._registry.draft])
            self.downloads.sweep()

    def register_unlisted_folders(self) -> None:
        """Register the model folders that are missing from the registry, without a full cleanup (`sweep`).

        If there are none, nothing is written.
        """
        with disk_errors(self.root):
            if self._strays(set(self._registry.read().values())):
                with self._changing():
                    self._adopt_strays({*self._registry.read().values(), *self._served()})

    def _strays(self, used: set[str]) -> set[str]:
        """Return the model folders that are missing from the registry although meshd did not delete their models.

        This happens if a user copies a folder in, or a sync tool replaces the registry. Folders that still have an
        in-use marker (claim file) are interrupted installs, and are excluded.
        """
        known = used | self._registry.dropped()
        unknown = (folder for folder in self.root.glob("m-*") if folder.name not in known)
        return {folder.name for folder in unknown if own_files.is_model_folder(folder) and not claims_on(folder)}

    def _adopt_strays(self, used: set[str]) -> set[str]:
        """Register the model folders that have lost their names, and return them."""
        strays = self._strays(used)
        # If the disk is full, the rest of the sweep may free some space.
        with contextlib.suppress(StoreFull), disk_errors(self.root):
            self._registry.adopt(strays)
        return strays

    def _sweep(self, entry: Path, used: set[str] | None) -> None:
        """Restore or delete one entry of the store, if it is a leftover.

        ``used`` is the set of registered folders. If it is None, all models are kept, since any may be in use.
        """
        if entry.name.startswith("old-") and own_files.creator_pid(entry) is not None:
            # An old-* folder is only used under the registry lock. This process now holds that lock, so the folder's
            # creator has exited, even if its PID was reused.
            self._put_back(entry, used)
        elif own_files.is_abandoned(entry):
            self._discard(own_files.of_temporary(entry))
        elif own_files.is_model_folder(entry):
            remove_slices(entry)
            if used is not None and entry.name not in used:
                self._discard(own_files.of_model(entry))
            self._discard(claims_on(entry))
        elif used is not None and (folder := own_files.folder_of_receipt(entry)) and folder not in used:
            self._discard([entry])

    def _put_back(self, away: Path, used: set[str] | None) -> None:
        """Finish or roll back an interrupted replacement of a model folder. ``away`` holds the old folder."""
        for former in entries(away):
            folder = self.root / former.name
            # The manifest gives the folder's name, because earlier versions named it "model".
            with contextlib.suppress(ModelRefused, OSError):
                folder = self.root / f"m-{read_manifest(former).spec.digest}"
            if not own_files.MODEL_FOLDER.fullmatch(folder.name):
                continue
            if os.path.lexists(folder):
                self._dissolve(former, folder)
            else:
                former.rename(folder)
                system.flush(self.root)
                self._sweep(folder, used)
        self._discard([away])

    def _read(self, name: str) -> StoredModel | None:
        folder = self._registry.read().get(name)
        if folder is None:
            return None
        path = self.root / folder
        try:
            # These files are compared with the backup, because the digest does not fully cover them.
            if backup.differs(path, (MANIFEST_FILE, "config.json")):
                backup.restore(path)
            manifest = read_manifest(path)
        except (MeshdError, OSError):
            return None
        return StoredModel(name, path, replace(with_projector(manifest), name=name), manifest)

    def _discard(self, files: list[Path]) -> None:
        """Delete files of the store, as far as the system allows.

        Windows refuses while a worker has a file open. Then the manifest stays, and a later `sweep` deletes the rest.
        """
        with contextlib.suppress(PermissionError):
            delete_own(self.root, files)

    def _replace(self, folder: Path, successor: Path) -> None:
        former = own_files.make_temporary(self.root, "old") / folder.name
        folder.rename(former)
        try:
            successor.rename(folder)
        except OSError:
            former.rename(folder)
            raise
        system.flush(self.root)  # Flushing before deleting the old files ensures that one copy survives a power cut.
        self._dissolve(former, folder)

    def _dissolve(self, former: Path, folder: Path) -> None:
        """Delete a replaced model, first moving the user's own files in it to the new ``folder``."""
        own = own_files.of_model(former)
        for path in entries(former):
            if path not in own and not os.path.lexists(folder / path.name):
                with contextlib.suppress(OSError):  # A file server may refuse to move its own metadata files.
                    path.rename(folder / path.name)
        self._discard([*own, former.parent])

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        self.folder.make()
        lock = FileLock(self.root / "registry.lock")
        with disk_errors(self.root), lock.held(timeout_s=30.0), cross_machine_lock(lock.path):
            yield
            with contextlib.suppress(OSError):  # If the disk is full, the next change tries again.
                self._registry.forget_deleted()


def _versions_in(folder: Path) -> dict[str, tuple[int, int]]:
    """Return the inode and modification time of each file in a folder, which need not exist."""
    versions = {}
    for path in entries(folder.resolve()):
        with contextlib.suppress(OSError):
            status = path.stat()
            versions[path.name] = (status.st_ino, status.st_mtime_ns)
    return versions


def remove_slices(folder: Path) -> None:
    """Delete the GGUF copies of layer ranges (slices) in a model's folder, except those that a process has locked."""
    for path in folder.glob(SLICE_FILES):
        if own_files.SLICE_FILE.fullmatch(path.name) and is_real_file(path):
            with contextlib.suppress(OSError), open(path, "rb", opener=system.open_movable) as file:
                if system.try_lock(file.fileno()):
                    delete_own(folder, [path])


def _recording_key(spec: ModelSpec) -> str:
    return f"recording {spec.digest}"
