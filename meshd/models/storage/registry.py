"""The store's registry (``registry.json``), which maps model names to folders.

A lost or corrupt registry is rebuilt from the manifests. Writers must hold the store's lock. All calls block. They
raise StateError, or OSError when writing.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from meshd import system
from meshd.errors import ModelRefused, StateError
from meshd.models.formats.manifest import MANIFEST_FILE, read_manifest
from meshd.models.storage.own_files import MODEL_FOLDER, is_model_folder
from meshd.models.storage.store_folder import REGISTRY_FILE, StoreFolder
from meshd.system.full_disk import is_full, overwrite
from meshd.vocabulary import is_model_name


class RegistryEntry(NamedTuple):
    """The registry's entry for one model name: its folder and a nonce.

    A new ``nonce`` is generated whenever the name is assigned. It reveals that a name was deleted and pulled again,
    even with the same files. It is empty in entries from earlier versions.
    """

    folder: str
    nonce: str = ""

    @property
    def digest(self) -> str:
        return self.folder.removeprefix("m-")


class Registry:
    """The registry of one store, which maps names to folders.

    ``folder`` is used to distinguish a missing registry from a missing disk.
    """

    def __init__(self, root: Path, folder: StoreFolder | None = None) -> None:
        self._root = root
        self._folder = folder or StoreFolder(root)
        self._path = root / REGISTRY_FILE
        self.draft = root / ".registry.json.meshd-new"

    def read(self) -> dict[str, str]:
        """Return the folder name for each model name, ignoring entries that are not valid model folder names."""
        return {name: entry.folder for name, entry in self.entries().items()}

    def entries(self) -> dict[str, RegistryEntry]:
        """Return each name's entry, with its nonce."""
        document = self._document()
        if document is None:
            return {name: RegistryEntry(folder) for name, folder in self._rebuilt().items()}
        return _entries_of(document)

    def written(self) -> dict[str, str] | None:
        """Return the folder of each name as saved on disk, or None if the registry file is missing or corrupt."""
        document = self._document()
        if document is None:
            return None
        return {name: entry.folder for name, entry in _entries_of(document).items()}

    def removed_names(self) -> list[str]:
        """Return the deleted model names that could be confused with an existing one, such as ``poet`` and ``Poet``."""
        names = (self._document() or {}).get("removed")
        return list(map(str, names)) if isinstance(names, list) else []

    def dropped(self) -> set[str]:
        """Return the folders that lost their last name through deletion or replacement, and may still exist on disk."""
        folders = (self._document() or {}).get("dropped")
        return set(filter(MODEL_FOLDER.fullmatch, map(str, folders))) if isinstance(folders, list) else set()

    def forget_deleted(self) -> None:
        """Remove the folders that no longer exist from the list of folders awaiting deletion (`dropped`).

        Otherwise the next cleanup would delete such a folder if the user copied it back.
        """
        if not all(is_model_folder(self._root / folder) for folder in self.dropped()):
            self.write(self.read())

    def adopt(self, folders: Iterable[str]) -> None:
        """Register unnamed model folders under the names in their manifests, or under a fallback if that name is taken."""
        before = self.read()
        names = dict(before)
        for folder in sorted(folders):
            with contextlib.suppress(ModelRefused, OSError):
                name = read_manifest(self._root / folder).spec.name
                names.setdefault(fallback_name(name, folder.removeprefix("m-")) if name in names else name, folder)
        if names != before:
            self.write(names)

    def write(self, folders: dict[str, str], removed: Iterable[str] = (), *, even_if_full: bool = False) -> None:
        """Replace the registry file.

        ``removed`` is added to `removed_names`. With ``even_if_full``, the file is overwritten in place if the disk is
        full.
        """
        document: dict[str, Any] = {"format": 1, "models": folders, "sha256": _checksum(folders)}
        if gone := {*self.removed_names(), *removed} - set(folders):
            document["removed"] = sorted(gone)
        unnamed = {*self.dropped(), *self.read().values()} - set(folders.values())
        if dropped := [folder for folder in sorted(unnamed) if is_model_folder(self._root / folder)]:
            document["dropped"] = dropped
        if nonces := self._nonces_for(folders):
            document["nonces"] = nonces
        # A file that is not a valid registry is renamed rather than overwritten, because it may belong to the user.
        if self._document() is None and self._path.is_file() and self._path.stat().st_size:
            self._path.rename(self._root / f"registry.json.unreadable-{secrets.token_hex(4)}")
        data = json.dumps(document, indent=1, sort_keys=True).encode()
        try:
            self.draft.write_bytes(data)
            system.flush(self.draft)
            system.replace(self.draft, self._path)
        except OSError as error:
            if not (even_if_full and is_full(error)):
                raise
            self._path.touch()
            overwrite(self._path, data)
        finally:
            self.draft.unlink(missing_ok=True)
        system.flush(self._root)

    def _nonces_for(self, folders: dict[str, str]) -> dict[str, str]:
        """Return the nonce to write for each model name, generating one only if the name is new or reassigned.

        Unchanged names keep their nonce, or stay without one. Deleting a model therefore adds no nonces to the registry
        file, which matters on a full disk.
        """
        before = self.entries()
        nonces = {}
        for name, folder in folders.items():
            entry = before.get(name)
            if entry is None or entry.folder != folder:
                nonces[name] = secrets.token_hex(4)
            elif entry.nonce:
                nonces[name] = entry.nonce
        return nonces

    def _document(self) -> dict[str, Any] | None:
        self._folder.check()
        try:
            document = json.loads(self._path.read_bytes())
        except (FileNotFoundError, ValueError):
            self._folder.check()  # The disk may have been removed since the check above.
            return None
        except OSError as error:
            raise StateError(f"the model registry {self._path} cannot be read: {error}") from error
        if not isinstance(document, dict) or "format" not in document or not isinstance(document.get("models"), dict):
            return None
        checksum = _checksum(document["models"])
        return document if document.get("sha256", checksum) == checksum else None

    def _rebuilt(self) -> dict[str, str]:
        found: dict[str, str] = {}
        for manifest_file in sorted(self._root.glob(f"m-*/{MANIFEST_FILE}")):
            with contextlib.suppress(ModelRefused, OSError):
                name = read_manifest(manifest_file.parent).spec.name
                if _is_entry(name, manifest_file.parent.name):
                    give_name(found, name, manifest_file.parent.name)
        return found


def fallback_name(name: str, digest: str) -> str:
    """Return ``name`` with a short digest appended, for a model whose name now belongs to another model."""
    return f"{name[:180]}-{digest[:8]}"


def give_name(folders: dict[str, str], name: str, folder: str) -> str | None:
    """Assign the model name ``name`` to ``folder`` in the mapping ``folders``.

    If another model had that name, it is renamed to ``NAME-DIGEST`` and that new name is returned. Any such substitute
    name that ``folder`` itself had is removed.
    """
    former = folders.get(name)
    if former == folder:
        return None
    fallback = fallback_name(name, folder.removeprefix("m-"))
    if folders.get(fallback) == folder:
        del folders[fallback]
    folders[name] = folder
    if former is None:
        return None
    kept = fallback_name(name, former.removeprefix("m-"))
    folders[kept] = former
    return kept


def _entries_of(document: dict[str, Any]) -> dict[str, RegistryEntry]:
    nonces = document.get("nonces")
    if not isinstance(nonces, dict):
        nonces = {}
    return {
        name: RegistryEntry(folder, str(nonces.get(name, "")))
        for name, folder in document["models"].items()
        if _is_entry(name, folder)
    }


def _checksum(folders: dict[str, str]) -> str:
    """Return a checksum of the registry's entries.

    Without it, one flipped bit in a folder's name would make the store's cleanup delete that model. Earlier versions
    write no checksum.
    """
    return hashlib.sha256(json.dumps(folders, sort_keys=True).encode()).hexdigest()


def _is_entry(name: Any, folder: Any) -> bool:
    return (
        isinstance(name, str)
        and is_model_name(name)
        and isinstance(folder, str)
        and bool(MODEL_FOLDER.fullmatch(folder))
    )
