"""Stores the llama.cpp that a user chose with ``--llama``, beside the pinned one.

The folder `location.CHOSEN` holds the record of the choice, the library and its archives. Writing the record is the
only step that changes which library runs, so a refusal or a power cut leaves the former one. Failures raise
InstallFailed or OSError.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Final

from meshd import system
from meshd.inference.llama_engine import location
from meshd.install import archives, llama, local_build, release_hashes
from meshd.install.archives import Archive, Trial
from meshd.install.bootstrap import InstallFailed
from meshd.install.decoder import decode
from meshd.install.downloads import Downloads
from meshd.install.llama_choice import CARRIED_FILE, PINNED, BuildTarget, LlamaChoice
from meshd.system.state_folder import write_whole

_ARCHIVES: Final = "archives"


def _home() -> Path:
    return location.engines_folder() / location.CHOSEN


def downloads() -> Downloads:
    """Return the download cache for the archives of a chosen llama.cpp."""
    return Downloads(_home() / _ARCHIVES)


def current() -> LlamaChoice | None:
    """Return this device's choice, or None if ``--llama`` was never used or its record is unreadable."""
    record = location.choice_record()
    try:
        return decode(LlamaChoice, record.choice) if record else None
    except ValueError:
        return None


def shared_files() -> dict[str, Path]:
    """Return the archives of the chosen library by their hashes, for peers that install it too."""
    folder = location.chosen_folder()
    if folder is None or (archive := llama.origin_of(folder)) is None:
        return {}
    return {file.sha256: folder.with_name(_ARCHIVES) / file.sha256 for file in archive.files}


def resolve(given: str) -> LlamaChoice:
    """Return the choice that a value of ``--llama`` names. A folder's archive is put into `downloads`."""
    if given in (PINNED.name, location.RELEASE):
        return PINNED
    if release_hashes.is_release(given):
        release = release_hashes.published(given)
        return PINNED if release.name == location.RELEASE else release
    folder = Path(given).expanduser().absolute()
    return _carried(folder) if is_carried(given) else _packed(folder)


def is_carried(given: str) -> bool:
    """Return whether a value of ``--llama`` is another device's choice, as `carry` writes it."""
    return (Path(given).expanduser() / CARRIED_FILE).exists()


def carry(choice: LlamaChoice, folder: Path) -> Path:
    """Write the file that makes ``folder`` a value of ``--llama`` for this choice, and return the file."""
    folder.mkdir(parents=True, exist_ok=True)
    write_whole(folder / CARRIED_FILE, json.dumps(asdict(choice)).encode())
    return folder / CARRIED_FILE


def _carried(folder: Path) -> LlamaChoice:
    try:
        choice = decode(LlamaChoice, json.loads((folder / CARRIED_FILE).read_bytes()))
    except (ValueError, RecursionError) as error:
        raise InstallFailed(f"{folder / CARRIED_FILE} cannot be read ({error})") from None
    for sha256 in choice.files.values():
        if (folder / sha256).exists():
            downloads().fetch(str(folder / sha256), sha256)
    return choice


def _packed(folder: Path) -> LlamaChoice:
    with llama.scratch() as place:
        archive = place / "llama.tar.gz"
        names = local_build.pack(folder, archive)
        with archive.open("rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        downloads().folder.mkdir(parents=True, exist_ok=True)
        archive.replace(downloads().folder / sha256)
    # A build with a backend for each kind of CPU selects one at run time. Any other may use all that this CPU has.
    is_portable = any("ggml-cpu-" in name for name in names)
    features = () if is_portable else tuple(sorted(archives.cpu_features()))
    machine = archives.this_platform()
    name = f"custom-{sha256[:12]}"
    return LlamaChoice(name, {name: sha256}, BuildTarget(machine.system, machine.arch, features))


def install(
    choice: LlamaChoice,
    archive: Archive,
    *,
    bindings: Path | None,
    openmp: Path | None,
    accept: Callable[[Trial], None],
) -> None:
    """Check an archive that is in `downloads`, and make it this device's llama.cpp."""
    folder = _home() / archive.files[0].sha256[:16]
    llama.unpack_checked(archive, downloads(), folder, bindings=bindings, openmp=openmp, accept=accept)
    for path in folder.rglob("*"):
        if path.is_file():
            system.flush(path)
    record(choice, folder)


def record(choice: LlamaChoice, folder: Path | None) -> None:
    """Make the library in ``folder`` this device's llama.cpp. None stands for the pinned one."""
    below = location.choice_record(inherited=True)
    name = folder.name if folder else ""
    written = location.ChoiceRecord(os.urandom(8).hex(), below.id if below else "", name, asdict(choice))
    _home().mkdir(exist_ok=True)
    write_whole(_home() / location.CHOICE_FILE, json.dumps(written._asdict()).encode())
    (_home() / location.CHOICE_FILE).chmod(0o644)  # A system service runs as another user.


def tidy(former: Path | None) -> None:
    """Delete unused libraries and archives. The ``former`` library stays, because a node may still be running it."""
    for path in _home().glob("[0-9a-f]" * 16):
        if path not in (location.chosen_folder(), former):
            shutil.rmtree(path, ignore_errors=True)
    needed = (current() or PINNED).files.values()
    for path in downloads().folder.glob("[0-9a-f]" * 64):
        if path.name not in needed:
            path.unlink()
