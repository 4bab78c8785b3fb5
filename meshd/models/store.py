"""The model store: folders of installed models and the registry that maps names to them.

Layout under the root (``<state-dir>/models``)::

    registry.json      name -> folder
    m-<digest>/        one installed model, with its backup (`backup.py`) and its repair log (`repair_log.py`)
    new-PID-*, old-PID-*  folders on their way in or out; a sweep removes what crashed processes left
    served-PID-m-*     a process serves that model, so its folder stays although its name may mean another by now
    partial/<hash>/    what a broken pull has so far
    imported-<hash>    the digest that some local files gave (a cache)
    checked/           start-up checks that engines have passed (a cache: `inference/passed_checks.py`)
    *.lock             held while the registry changes, or while a source is pulled

Invariants: a name is looked up, never used as a path. A model is installed by one atomic rename. Installed weights change only by
a repair; removal unlinks them, so a worker's mapping stays valid. Blocking. Errors: ModelNotFound,
ModelRefused, StoreFull, StateError.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd import system
from meshd.dtypes import GGUF, SAFETENSORS
from meshd.errors import MeshdError, ModelNotFound, ModelRefused, StateError, StoreFull
from meshd.models import backup
from meshd.models.checkpoint import JSON_CAP_BYTES, QSPEC_FILE, parse_json_untrusted, read_capped
from meshd.models.files import FileLock, disk_errors
from meshd.models.gguf.architectures import GgufFacts, facts_of, stride_of
from meshd.models.gguf.embedder import EmbedderSpec, embedder_in
from meshd.models.hash_model import HashModel
from meshd.models.manifest import MANIFEST_FILE, Manifest, SidecarRecord, as_dtype, read_manifest
from meshd.models.names import (
    deletion_hint,
    exact_model,
    find_model,
    names_of_digest,
    nearest_model,
    spellings_of,
    without_host,
)
from meshd.models.projector import with_projector
from meshd.models.spec import ModelFolder, open_folder, with_session_memory
from meshd.vocabulary import MB, ModelSpec, is_model_name, stored_name

SLICE_FILES: Final = (
    "slice-*.gguf"  # copies of layers for llama.cpp: earlier versions kept them, now only a fallback makes any
)
_SPARE_BYTES: Final = 64 * MB  # disk space that an install leaves free


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model in the store, under the name it was asked for (``@dtype`` included: then ``spec`` is that variant's)."""

    name: str
    path: Path
    spec: ModelSpec
    manifest: Manifest

    @property
    def qspec(self) -> Path:
        """Where its qspec is, or would be."""
        return self.path / QSPEC_FILE

    @property
    def disk_bytes(self) -> int:
        return _disk_bytes(self.path)

    @property
    def quantisation(self) -> str | None:
        """The GGUF quantisation, such as Q4_K_M; None for other formats. Raises ModelRefused."""
        return facts.quantisation if (facts := self._gguf_facts()) else None

    @property
    def stride(self) -> int:
        """Ranges of this model begin at multiples of this. Raises ModelRefused."""
        return stride_of(facts.values) if (facts := self._gguf_facts()) else 1

    @property
    def planned_spec(self) -> ModelSpec:
        """`spec` with all that its sessions take. Raises ModelRefused."""
        return with_session_memory(self.spec, facts) if (facts := self._gguf_facts()) else self.spec

    def _gguf_facts(self) -> GgufFacts | None:
        if self.spec.dtype not in GGUF:
            return None
        config = parse_json_untrusted(read_capped(self.path / "config.json", JSON_CAP_BYTES), "config.json")
        return facts_of(config, self.manifest.survey)

    @property
    def embedder(self) -> EmbedderSpec | None:
        """None for a model that generates. Raises ModelRefused."""
        return embedder_in(self.path) if self.spec.dtype in GGUF else None

    def open(self) -> ModelFolder:
        """Its config and tensor headers. Raises ModelRefused, StateError."""
        with disk_errors(self.path.parent):
            return open_folder(self.path)


@dataclass(frozen=True, slots=True)
class LocalModel:
    """A model that can be loaded here: from ``folder``, or computed (``rehearsal``). ``quantisation``: of a GGUF."""

    spec: ModelSpec
    folder: Path | None = None
    rehearsal: HashModel | None = None
    quantisation: str | None = None
    stride: int = 1  # ranges begin at multiples of this
    projector: SidecarRecord | None = None
    embedder: EmbedderSpec | None = None
    draft_head: SidecarRecord | None = None

    @classmethod
    def stored(cls, model: StoredModel) -> LocalModel:
        """A model of the store."""
        return cls(
            model.planned_spec,
            model.path,
            quantisation=model.quantisation,
            stride=model.stride,
            projector=model.manifest.projector,
            embedder=model.embedder,
            draft_head=model.manifest.draft_head,
        )

    @property
    def task(self) -> str:
        """See `Offer.task`."""
        return self.embedder.task if self.embedder else ""

    def within(self, context: int | None) -> LocalModel:
        """The same model, with local sessions limited to ``context`` tokens."""
        if context is None or context >= self.spec.context:
            return self
        return replace(self, spec=replace(self.spec, context=context))


class _Removed(msgspec.Struct):
    removed: list[str]


class ModelStore:
    """Installed models under one root, shared by every process of this device."""

    def __init__(self, root: Path) -> None:
        self.root = root

    @classmethod
    def under(cls, state_dir: Path) -> ModelStore:
        """The store of a state folder."""
        return cls(state_dir / "models")

    def names(self) -> list[str]:
        """Every installed model's name, readable or not."""
        return sorted(self._registry())

    def digests(self) -> dict[str, str]:
        """The digest that each name means. Quick: it reads no manifest."""
        return {name: folder.removeprefix("m-") for name, folder in self._registry().items()}

    def folder_of(self, name: str) -> Path:
        """The folder of one of `names`, readable or not."""
        return self.root / self._registry()[name]

    def models(self) -> list[StoredModel]:
        """Everything installed and readable, by name."""
        return [model for name in sorted(self._registry()) if (model := self._read(name)) is not None]

    def name_of(self, given: str) -> str:
        """The stored name that a typed one means (see `find_model`), or ``given`` itself if it means none."""
        base, at, dtype = without_host(given).partition("@")
        return f"{find_model(base, self._registry()) or base}{at}{dtype.lower()}"

    def find(self, name: str) -> StoredModel | None:
        """The model of that name, ``@dtype`` allowed; None when there is none or the text is no model name.

        Reads and checks the manifest (milliseconds; a tenth of a second with 50,000 tensors): keep the answer.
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
        """`find` by a typed name. Raises ModelNotFound with a hint on getting the model."""
        model = self.find(self.name_of(name))
        if model is not None:
            return model
        if not is_model_name(name):
            raise ModelNotFound(f"{name[:200]!r} is not a model name")
        base, _, dtype = name.partition("@")
        if dtype and dtype.lower() not in SAFETENSORS:
            raise ModelNotFound(f"no model {name!r}: {dtype!r} is not one of {', '.join(SAFETENSORS)}")
        if (meant := self.name_of(base)) in self._registry() and self._read(meant) is None:
            raise ModelNotFound(f"{meant} cannot be read from {self.root}: 'meshd verify {meant}' says why")
        hint = nearest_model(base, self._registry()) or f": 'meshd pull {base}' fetches it"
        raise ModelNotFound(f"no model {name!r} in {self.root}{hint}")

    def by_digest(self, digest: str) -> StoredModel | None:
        """The model or dtype variant with that digest, under its shortest name."""
        for model in sorted(self.models(), key=lambda model: len(model.name)):
            if model.spec.digest == digest:
                return model
            for dtype in SAFETENSORS if model.spec.dtype in SAFETENSORS else ():
                if as_dtype(model.spec, dtype).digest == digest:
                    return self.find(f"{model.name}@{dtype}")
        return None

    def prefer(self, name: str, digest: str) -> str | None:
        """Let ``name`` mean the stored model ``digest`` (of any dtype). Another model of that name stays under its
        `second_name`, which is returned. Raises ModelNotFound."""
        name = stored_name(name)
        with self._changing():
            model, registry = self.by_digest(digest), self._registry()
            if model is None:
                raise ModelNotFound(f"no model {digest} in {self.root}")
            if registry.get(name) == model.path.name:
                return None
            registry.pop(second_name(name, model.manifest.spec.digest), None)
            former = _set_aside(registry, name)
            self._write_registry({**registry, name: model.path.name})
        return former

    def exact_names(self, given: str) -> list[str]:
        """The names that a deletion of ``given`` means: one (see `exact_model`), or all of a digest as `meshd list` shows it."""
        registry = self._registry()
        name = exact_model(given, [*registry, *self._removed_names()])
        if name in registry:
            return [name]
        return names_of_digest(given, self.digests()) if name is None else []

    def remove(self, name: str, digest: str | None = None) -> int:
        """Remove a model, even a damaged one, and return the bytes freed (0 if another name shares the files).

        ``name`` is as in `exact_names`. With ``digest`` (as in `digests`), only that very name goes, and only while it means that
        model. Raises ModelNotFound, also when it is repeated, and for a variant (``@dtype``), which has no files.
        """
        with self._changing():
            registry = self._registry()
            names = self.exact_names(name)
            means_another = digest is not None and registry.get(name) != f"m-{digest}"
            if not names or means_another:
                raise self.not_found(name)
            folder = self.root / registry[names[0]]
            for each in names:
                del registry[each]
            self._write_registry(registry, removed=names)
            if folder.name in registry.values():
                return 0
            freed = _disk_bytes(folder)
            self._discard(folder)
        return freed

    def not_found(self, name: str) -> ModelNotFound:
        """The error for a deletion that means nothing here."""
        names = self.names()
        base, variant, _ = name[:200].partition("@")
        if variant and base in names:
            hint = f": {base} has the files of every dtype"
        else:
            hint = deletion_hint(base, names) or ": see `meshd list`"
        return ModelNotFound(f"no model {name[:200]!r} in {self.root}{hint}")

    @contextlib.contextmanager
    def new_folder(self, needed_bytes: int = 0) -> Iterator[Path]:
        """An empty folder to build a model in; gone afterwards unless `install` took it. A full disk is StoreFull."""
        self._make_root()
        self.require_room(needed_bytes)
        folder = Path(tempfile.mkdtemp(prefix=f"new-{os.getpid()}-", dir=self.root))
        try:
            with disk_errors(self.root):
                yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def install(self, folder: Path, name: str) -> StoredModel:
        """Install a finished folder (with its manifest) as ``name``: flush, then rename atomically."""
        if not is_model_name(name) or "@" in name or name.startswith("hash:"):
            raise ModelRefused(f"{name[:200]!r} cannot name a stored model")
        manifest = read_manifest(folder)
        target = self.root / f"m-{manifest.spec.digest}"
        _keep_qspec(target, folder)
        backup.back_up(folder)
        for entry in (*folder.iterdir(), folder):
            system.flush(entry)
        with self._changing():
            registry = self._registry()
            former = registry.get(name)
            if target.exists():
                self._replace(target, folder)
            else:
                folder.rename(target)
            system.flush(self.root)
            registry[name] = target.name
            self._write_registry(registry)
            if former is not None and former not in {*registry.values(), *self._served()}:
                self._discard(self.root / former)
        return self.get(name)

    def retain(self, folder: Path) -> None:
        """Keep a model's folder for this process, even if a pull gives its name to another model."""
        with disk_errors(self.root):
            self._marker(folder).touch()

    def release(self, folder: Path) -> None:
        """End `retain`, and delete the folder if no name means it any more."""
        with disk_errors(self.root):
            self._marker(folder).unlink(missing_ok=True)
        self.sweep()

    def _marker(self, folder: Path) -> Path:
        return self.root / f"served-{os.getpid()}-{folder.name}"

    def _served(self) -> set[str]:
        """The folders that running processes retain. Removes the markers of those that have ended."""
        found = set()
        for marker in self.root.glob("served-*-m-*"):
            _, owner, folder = marker.name.split("-", 2)
            if owner.isdigit() and system.is_running(int(owner)):
                found.add(folder)
            else:
                marker.unlink(missing_ok=True)
        return found

    def add_qspec(self, model: StoredModel, qspec: Path) -> None:
        """Add a newly recorded qspec to an installed model, by atomic rename."""
        with disk_errors(self.root), backup.changing(model.path):
            draft = model.path / f".{QSPEC_FILE}.{os.getpid()}"
            shutil.copyfile(qspec, draft)
            system.flush(draft)
            system.replace(draft, model.qspec)
            system.flush(model.path)

    def qspec_draft(self, digest: str) -> Path:
        """The path of this digest's qspec during recording; stable across interruptions."""
        return self.partial(f"recording {digest}") / QSPEC_FILE

    def partial(self, source: str) -> Path:
        """The folder for partial downloads of ``source``; stable across interruptions."""
        self._make_root()
        folder = self.root / "partial" / hashlib.sha256(source.encode()).hexdigest()[:24]
        with disk_errors(self.root):
            folder.mkdir(parents=True, exist_ok=True)
        return folder

    def receipt(self, fingerprint: str) -> Path:
        """The file for the digest that local files with this fingerprint gave."""
        return self.root / f"imported-{hashlib.sha256(fingerprint.encode()).hexdigest()[:24]}"

    def pull_lock(self, source: str) -> FileLock:
        """Held while ``source`` is pulled: a second pull waits and then finds the model."""
        self._make_root()
        return FileLock(self.root / f"pull-{hashlib.sha256(source.encode()).hexdigest()[:24]}.lock")

    def require_room(self, needed_bytes: int) -> None:
        """Raise StoreFull when ``needed_bytes`` and a little more are not free."""
        with disk_errors(self.root):
            free = shutil.disk_usage(self.root).free
        if needed_bytes and free < needed_bytes + _SPARE_BYTES:
            short = (needed_bytes + _SPARE_BYTES - free + MB - 1) // MB
            raise StoreFull(
                f"{self.root}: {needed_bytes // MB} MB are needed and {free // MB} MB are free ({short} MB short)"
            )

    def sweep(self) -> None:
        """Crash recovery: restore models caught between two renames, and remove dead processes' folders and unregistered models.
        Runs at daemon start and before each pull."""
        if not self.root.is_dir():
            return
        with self._changing():
            written = self._written_registry()
            used = {*written.values(), *self._served()} if written is not None else None
            for entry in list(self.root.iterdir()):
                if entry.name.startswith("old-"):
                    self._put_back(entry, used)
                if entry.is_dir() and _is_left_over(entry.name, used):
                    shutil.rmtree(entry, ignore_errors=True)
                elif entry.name.startswith("m-"):
                    remove_slices(entry)

    def _put_back(self, away: Path, used: set[str] | None) -> None:
        """Restore a model that was moved away but never replaced. The lock excludes concurrent moves."""
        try:
            folder = self.root / f"m-{read_manifest(away / 'model').spec.digest}"
        except (ModelRefused, OSError):
            return
        if (used is None or folder.name in used) and not folder.exists():
            (away / "model").rename(folder)
            system.flush(self.root)

    def _read(self, name: str) -> StoredModel | None:
        folder = self._registry().get(name)
        if folder is None:
            return None
        path = self.root / folder
        try:
            if backup.differs(path, (MANIFEST_FILE, "config.json")):  # the digest covers neither of them wholly
                backup.restore(path)
            manifest = read_manifest(path)
        except (MeshdError, OSError):
            return None
        return StoredModel(name, path, replace(with_projector(manifest), name=name), manifest)

    def _registry(self) -> dict[str, str]:
        """``name -> folder``. Only folders that this store created are accepted."""
        written = self._written_registry()
        return self._rebuilt() if written is None else written

    def _written_registry(self) -> dict[str, str] | None:
        """The registry as its file has it; None when that is lost or damaged."""
        try:
            document = json.loads((self.root / "registry.json").read_bytes())
        except (FileNotFoundError, ValueError):
            return None
        except OSError as error:
            raise StateError(f"the model registry {self.root / 'registry.json'} cannot be read: {error}") from error
        entries = document.get("models") if isinstance(document, dict) else None
        if not isinstance(entries, dict) or document.get("sha256", _checksum(entries)) != _checksum(entries):
            return None
        return {name: folder for name, folder in entries.items() if _is_entry(name, folder)}

    def _rebuilt(self) -> dict[str, str]:
        """The registry from the manifests, when its file is lost or damaged."""
        found: dict[str, str] = {}
        for manifest_file in sorted(self.root.glob(f"m-*/{MANIFEST_FILE}")):
            with contextlib.suppress(ModelRefused, OSError):
                name = read_manifest(manifest_file.parent).spec.name
                if _is_entry(name, manifest_file.parent.name):
                    _set_aside(found, name)
                    found[name] = manifest_file.parent.name
        return found

    def _removed_names(self) -> list[str]:
        """Deleted names that also spell a name that stays, as ``poet`` spells ``Poet``."""
        try:
            return msgspec.json.decode((self.root / "registry.json").read_bytes(), type=_Removed).removed
        except (OSError, msgspec.DecodeError, UnicodeError):
            return []

    def _write_registry(self, registry: dict[str, str], removed: Iterable[str] = ()) -> None:
        gone = {*self._removed_names(), *removed} - set(registry)
        ambiguous = sorted(name for name in gone if spellings_of(name, registry))
        draft = self.root / f"registry.json.{os.getpid()}"
        with disk_errors(self.root):
            document = {"format": 1, "models": registry, "sha256": _checksum(registry), "removed": ambiguous}
            draft.write_bytes(json.dumps(document, indent=1, sort_keys=True).encode())
            system.flush(draft)
            system.replace(draft, self.root / "registry.json")
            system.flush(self.root)

    def _discard(self, folder: Path) -> None:
        """Rename the folder away, then delete it. Windows refuses while a worker has it open; a later `sweep` deletes it."""
        if folder.is_dir():
            with contextlib.suppress(PermissionError):
                self._replace(folder, None)

    def _replace(self, folder: Path, successor: Path | None) -> None:
        away = Path(tempfile.mkdtemp(prefix=f"old-{os.getpid()}-", dir=self.root))
        folder.rename(away / "model")
        if successor is not None:
            try:
                successor.rename(folder)
            except OSError:
                (away / "model").rename(folder)
                raise
            system.flush(self.root)  # before the old files go: a power cut leaves one of the two
        shutil.rmtree(away, ignore_errors=True)

    @contextlib.contextmanager
    def _changing(self) -> Iterator[None]:
        self._make_root()
        with disk_errors(self.root), FileLock(self.root / "registry.lock").held(timeout_s=30.0):
            yield

    def _make_root(self) -> None:
        try:
            self.root.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(
                f"the model store {self.root} cannot be made: {error} (MESHD_STATE_DIR: another place)"
            ) from error


def remove_slices(folder: Path) -> None:
    """Remove a model's `SLICE_FILES`, except those that a process has locked."""
    for path in folder.glob(SLICE_FILES):
        with contextlib.suppress(OSError), open(path, "rb", opener=system.open_movable) as file:
            if system.try_lock(file.fileno()):
                path.unlink()


def second_name(name: str, digest: str) -> str:
    """The name of a model whose own name belongs to another digest here."""
    return f"{name[:180]}-{digest[:8]}"


def _checksum(registry: dict[str, str]) -> str:
    """Without it, one wrong bit in a folder's name would make a sweep delete that model. Earlier versions write none."""
    return hashlib.sha256(json.dumps(registry, sort_keys=True).encode()).hexdigest()


def _set_aside(registry: dict[str, str], name: str) -> str | None:
    """Move an entry, if there is one, to its second name, and return that."""
    folder = registry.pop(name, None)
    if folder is None:
        return None
    second = second_name(name, folder.removeprefix("m-"))
    registry[second] = folder
    return second


def _keep_qspec(old: Path, new: Path) -> None:
    """Carry the old copy's qspec over; it is still valid because the digest is the same."""
    if (old / QSPEC_FILE).is_file() and not (new / QSPEC_FILE).exists() and not backup.differs(old, [QSPEC_FILE]):
        shutil.copyfile(old / QSPEC_FILE, new / QSPEC_FILE)


def _disk_bytes(folder: Path) -> int:
    if not folder.is_dir():
        return 0
    return sum(entry.stat().st_size for entry in folder.iterdir() if entry.is_file())


def _is_entry(name: Any, folder: Any) -> bool:
    if not isinstance(name, str) or not isinstance(folder, str) or not is_model_name(name):
        return False
    return folder.startswith("m-") and folder[2:].isalnum() and folder.isascii()


def _is_left_over(name: str, used: set[str] | None) -> bool:
    """True for a leftover folder. ``used``: the registered folders. If None, all models are kept, as any may be in use."""
    kind, _, rest = name.partition("-")
    if kind == "m":
        return used is not None and name not in used
    owner = rest.partition("-")[0]
    if kind == "old":
        return owner.isdigit()  # unused while the registry lock is held, even if the PID was reused
    return kind == "new" and owner.isdigit() and not system.is_running(int(owner))
