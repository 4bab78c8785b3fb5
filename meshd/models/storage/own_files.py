"""Identifies the files in the store that meshd created. Only those are deleted, backed up or counted.

``models_dir`` may be a folder that the user also uses, and people put notes next to models. A folder must therefore be
recognisably the store's, and only known model files in it count. Each list ends with the folder itself, as
`deletion.delete_own` expects. All calls block.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import (
    INDEX_FILE,
    JSON_CAP_BYTES,
    QSPEC_FILE,
    SINGLE_FILE,
    parse_index_untrusted,
    read_capped,
)
from meshd.models.formats.manifest import MANIFEST_FILE, TOKENIZER_FILES, read_manifest
from meshd.models.formats.sidecars import SIDECARS, sidecars_of
from meshd.models.storage.checksums import CHECKSUMS_FILE
from meshd.models.storage.claims import claims_on, is_in_use
from meshd.models.storage.repair_log import LOG_FILE
from meshd.system.deletion import entries, is_real_file, is_real_folder

BACKUP_FILE: Final = "meshd-backup.zip"
# This file records where a model was pulled from. That is kept out of the manifest, because a local path is meaningless
# to the peers that receive the manifest.
SOURCE_FILE: Final = "meshd-source.json"
# This file records why a model failed its first test run (trial run).
VERDICT_FILE: Final = "meshd-failed-trial"
# This file records the model names and process id of a partial download.
DOWNLOAD_FILE: Final = "meshd-download.json"
MODEL_FOLDER: Final = re.compile(r"m-[0-9a-f]{32}")
DOWNLOAD_FOLDER: Final = re.compile(r"[0-9a-f]{24}")
SLICE_FILE: Final = re.compile(r"slice-[0-9a-f-]+\.gguf")
"""Matches a GGUF copy of some layers made for llama.cpp. Earlier versions kept these, but now only a fallback creates them."""
# This matches the marker of a layer file that is stored only for failover (see `spare_files.py`).
SPARE_MARK: Final = re.compile(r"(embedding|layer-\d{5}|tail)\.safetensors\.spare")
# This matches the marker of a layer file that is about to be evicted (see `eviction/notices.py`).
NOTICE: Final = re.compile(r"((?:embedding|layer-\d{5}|tail)\.safetensors)\.[0-9a-f]{16}\.notice")

_STANDARD_MODEL_FILES: Final = frozenset(
    {"config.json", "generation_config.json", *TOKENIZER_FILES, SINGLE_FILE, INDEX_FILE, QSPEC_FILE}
    | {MANIFEST_FILE, BACKUP_FILE, SOURCE_FILE, LOG_FILE, CHECKSUMS_FILE, VERDICT_FILE}
)
LAYER_FILE: Final = re.compile(r"(embedding|layer-\d{5}|tail)\.safetensors")
# This matches a temporary file, and captures the name of the file that it will replace.
_TEMPORARY_FILE: Final = re.compile(r"\.(.+)\.(new|\d+)(\.notes|\.lock)?")
# This matches the names of the partial and progress files that a download creates.
_UNFINISHED: Final = re.compile(
    r".+\.(gguf|safetensors|json|jinja|txt|model)\.(part|rest|done|notes|lock)|done|\.?progress\.json(\.\d+)?"
    r"|(embedding|layer-\d{5}|tail)\.new|model-\d+-of-\d+\.safetensors|tokenizer\.model"
)
# This matches the scratch files in a temporary folder, which are named after files or tensors of the model's source.
_SCRATCH: Final = re.compile(r".+\.(gguf|safetensors|weight)|shared-\d+")
_VERSION_FOLDER: Final = re.compile(r"[0-9a-f]{16}")  # A download has one such folder per version of a remote file.
# This matches an import record, a file that holds the digest of a model imported from local files.
_RECEIPT: Final = re.compile(r"imported-[0-9a-f]{24}")
_RECEIPT_CAP_BYTES: Final = 64
# This file lists the remote files that were downloaded into a folder.
_FETCHED_FILE: Final = "meshd-fetched.txt"
# This matches a temporary folder's name, which includes its creator's PID and, except in earlier versions, a checksum.
_TEMPORARY: Final = re.compile(r"((?:new|old)-(\d+)-[0-9a-z_]{8})([0-9a-f]{8})?")


# --- installed models -------------------------------------------------------------------------------------------------


def is_model_folder(path: Path) -> bool:
    """Whether the store has installed a model at ``path``."""
    return bool(MODEL_FOLDER.fullmatch(path.name)) and is_real_folder(path) and is_real_file(path / MANIFEST_FILE)


def folder_of_receipt(path: Path) -> str:
    """Return the name of the model folder that an import record refers to, or "" if ``path`` is not such a record."""
    if not (_RECEIPT.fullmatch(path.name) and is_real_file(path)):
        return ""
    with path.open("rb") as file:
        folder = f"m-{file.read(_RECEIPT_CAP_BYTES).decode(errors='replace')}"
    return folder if MODEL_FOLDER.fullmatch(folder) else ""


def spare_mark(path: Path) -> Path:
    """Return the path of the marker that flags a layer file as stored only for failover (a spare)."""
    return path.with_name(f"{path.name}.spare")


def own_names(folder: Path, among: Iterable[str]) -> set[str]:
    """Return the file names in ``among`` that belong to the model in ``folder``."""
    names = set(among)
    own = set(filter(_is_standard_model_file, names))
    if any(name.endswith(".safetensors") or name in SIDECARS for name in names - own):
        own |= names & _recorded_names(folder)
    return own


def of_model(folder: Path) -> list[Path]:
    """Return the files that meshd created in a model's folder, in deletion order.

    The backup comes first, so that a concurrent reader cannot restore the deleted files. The manifest comes last, so
    that an interrupted deletion leaves the folder recognisable as meshd's.
    """
    if not is_real_folder(folder):
        return []
    own = own_names(folder, (path.name for path in entries(folder)))
    names = [BACKUP_FILE, *sorted(own - {BACKUP_FILE, INDEX_FILE, MANIFEST_FILE}), INDEX_FILE, MANIFEST_FILE]
    return [*(folder / name for name in names if is_real_file(folder / name)), folder]


def _is_standard_model_file(name: str) -> bool:
    if draft := _TEMPORARY_FILE.fullmatch(name):
        return _is_standard_model_file(draft[1])
    return name in _STANDARD_MODEL_FILES or any(
        kind.fullmatch(name) for kind in (LAYER_FILE, SLICE_FILE, SPARE_MARK, NOTICE)
    )


def _recorded_names(folder: Path) -> set[str]:
    """Return the weight and sidecar files listed in the index and the manifest, tolerating damage to either."""
    names: set[str] = set()
    with contextlib.suppress(ModelRefused, OSError):
        names.update(parse_index_untrusted(read_capped(folder / INDEX_FILE, JSON_CAP_BYTES), INDEX_FILE).values())
    try:
        manifest = read_manifest(folder)
    except (ModelRefused, OSError):
        return {*names, *SIDECARS} if (folder / MANIFEST_FILE).exists() else names
    names.update(record.file for record in manifest.tensors.values())
    return {*names, *(sidecar.file for sidecar in sidecars_of(manifest))}


# --- downloads --------------------------------------------------------------------------------------------------------


def make_download_folder(folder: Path) -> None:
    """Create a download folder, but never the store itself, whose disk may have been removed. Raises OSError."""
    for each in (folder, *folder.parents):
        if _TEMPORARY.fullmatch(each.name):
            each.stat()
        elif DOWNLOAD_FOLDER.fullmatch(each.name):
            each.parent.stat()
    folder.mkdir(parents=True, exist_ok=True)


def note_fetched(folder: Path, name: str) -> None:
    """Add ``name`` to the list of files downloaded into ``folder``, so that cleanup later knows that it may delete it."""
    make_download_folder(folder)
    if name not in _fetched_names(folder):
        with (folder / _FETCHED_FILE).open("a", encoding="utf-8") as file:
            file.write(f"{name}\n")


def version_folders(folder: Path) -> list[Path]:
    """Return the folders in a download that each hold one version of its source's files."""
    return [path for path in entries(folder) if _VERSION_FOLDER.fullmatch(path.name)]


def of_download(folder: Path) -> list[Path]:
    """Return the paths that meshd created in a download's folder, followed by the folder itself."""
    if not is_real_folder(folder):
        return []
    found: list[Path] = []
    for name in _fetched_names(folder):
        found += [folder / name, folder / f"{name}.part", *(folder / parent for parent in Path(name).parents[:-1])]
    for version in version_folders(folder):
        found += of_download(version)
    found += [path for path in entries(folder) if _is_unfinished(path.name) and is_real_file(path)]
    return [*found, folder / _FETCHED_FILE, folder / DOWNLOAD_FILE, folder]


def _is_unfinished(name: str) -> bool:
    return _is_standard_model_file(name) or name in SIDECARS or bool(_UNFINISHED.fullmatch(name))


def _fetched_names(folder: Path) -> list[str]:
    try:
        names = (folder / _FETCHED_FILE).read_text(encoding="utf-8", errors="replace").splitlines()
    except FileNotFoundError:
        return []
    return [name for name in names if name and not Path(name).anchor]


# --- temporary folders ------------------------------------------------------------------------------------------------
# A temporary folder's name ends in a checksum of the rest of the name. This identifies it as meshd's from the moment it
# is created, even on a full disk.


def temporary_path(root: Path, kind: str) -> Path:
    """Return a unique path for a model folder that is being installed ("new") or removed ("old")."""
    beginning = f"{kind}-{os.getpid()}-{secrets.token_hex(4)}"
    return root / f"{beginning}{_checksum(beginning)}"


def make_temporary(root: Path, kind: str) -> Path:
    """Create a uniquely named temporary folder in the store at ``root``, and return its path."""
    folder = temporary_path(root, kind)
    folder.mkdir()
    return folder


def creator_pid(path: Path) -> int | None:
    """Return the PID that created a temporary folder, or None if ``path`` is not one.

    Folders from earlier versions are recognised only if they contain a manifest.
    """
    named = _TEMPORARY.fullmatch(path.name)
    if named is None or not is_real_folder(path):
        return None
    has_manifest = any(is_real_file(place / MANIFEST_FILE) for place in (path, path / "model"))
    return int(named[2]) if named[3] == _checksum(named[1]) or has_manifest else None


def is_abandoned(path: Path) -> bool:
    """Return whether ``path`` is a temporary folder whose process has exited."""
    maker = creator_pid(path)
    return maker is not None and not is_in_use(path, maker)


def of_temporary(folder: Path) -> list[Path]:
    """Return the paths that meshd created in a temporary folder, followed by the files that mark it as in use."""
    scratch = [path for path in entries(folder) if _SCRATCH.fullmatch(path.name) and is_real_file(path)]
    return [*scratch, *of_download(folder), *claims_on(folder)]


def _checksum(text: str) -> str:
    return hashlib.sha256(f"meshd {text}".encode()).hexdigest()[:8]
