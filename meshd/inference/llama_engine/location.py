"""Locates the llama.cpp installation, using only the standard library."""

from __future__ import annotations

import functools
import importlib.util
import json
import os
import site
import sys
import sysconfig
from pathlib import Path
from typing import Final, NamedTuple

RELEASE: Final = "b12651"
"""The llama.cpp release that the pinned Python bindings were written for."""
VERSION: Final = "1.0.0"
"""The version that this release reports. Other builds report it too, until llama.cpp raises it."""
COMMIT: Final = "f5e6915"
"""The first seven digits of this release's commit."""
SIGNATURE: Final = "def1af691534676155202d06"
"""This release's result for `conformance.signature.probe_signature`."""
BINDINGS: Final = "0.3.38"
"""The version of the pinned Python bindings."""

# `meshd install` puts engine files in this subfolder of site-packages.
FOLDER: Final = "meshd_engines"
# The prebuilt llama.cpp is unpacked into this folder. The name includes the release, so that bindings for another
# release never load it.
UNPACKED: Final = f"llama-{RELEASE}"
# This folder holds the llama.cpp that a user chose with `--llama`, and this file in it holds the `ChoiceRecord`.
CHOSEN: Final = "chosen"
CHOICE_FILE: Final = "choice.json"
# In a copy of a custom build, this file lists the libraries in dependency order.
LOAD_ORDER_FILE: Final = "load-order.txt"


class ChoiceRecord(NamedTuple):
    """The stored result of ``meshd install gguf --llama``.

    ``folder`` names the library's folder, and is "" for the pinned one. ``choice`` is an encoded `LlamaChoice`. In an
    overlay, ``overrides`` is the ``id`` of the base installation's record, so a later choice there takes effect again.
    """

    id: str
    overrides: str
    folder: str
    choice: object


def engines_folder() -> Path:
    """Return the folder for engine files that `meshd install` adds.

    It is in site-packages, so it is removed with the Python environment.
    """
    user = Path(site.getusersitepackages())
    return (user if Path(__file__).is_relative_to(user) else Path(sysconfig.get_path("purelib"))) / FOLDER


def engines_folders() -> list[Path]:
    """Return the folders to search for engine files: `engines_folder`, then those of all site-packages on the path.

    They differ if this meshd was installed as an overlay on top of another installation (`meshd.install.overlay`).
    """
    return [engines_folder(), *(Path(path, FOLDER) for path in sys.path if path.endswith("site-packages"))]


def unfinished_mark(package: str) -> Path:
    """Return the path of the marker file for an engine installation that is in progress or was interrupted."""
    return _found(f"unfinished-{package}")


def unpacked_folder() -> Path:
    """Return the folder into which the prebuilt llama.cpp is unpacked."""
    return _found(UNPACKED)


def _found(name: str) -> Path:
    paths = [folder / name for folder in engines_folders()]
    return next(filter(os.path.exists, paths), paths[0])


def compiled_folder() -> Path | None:
    """Return the folder of the llama.cpp that pip compiled with the bindings, or None."""
    package = importlib.util.find_spec("llama_cpp")
    folder = Path(package.origin).with_name("lib") if package and package.origin else None
    return folder if folder and _has_library(folder) else None


def pinned_folder() -> Path | None:
    """Return the folder of the pinned llama.cpp, or None. A build that pip compiled takes precedence over a prebuilt one."""
    return compiled_folder() or (unpacked_folder() if _has_library(unpacked_folder()) else None)


def choice_record(*, inherited: bool = False) -> ChoiceRecord | None:
    """Return the latest choice of a llama.cpp, if any. With ``inherited``, that of this environment itself is ignored."""
    own, *below = dict.fromkeys(map(os.path.realpath, engines_folders()))
    latest = None
    for folder in reversed(below if inherited else [own, *below]):
        try:
            record = ChoiceRecord(**json.loads(Path(folder, CHOSEN, CHOICE_FILE).read_bytes()))
        except (OSError, ValueError, TypeError):
            continue
        if latest is None or record.overrides == latest.id:
            latest = record
    return latest


def chosen_folder() -> Path | None:
    """Return the folder of the llama.cpp that a user chose instead of the pinned one, or None."""
    record = choice_record()
    return _found(f"{CHOSEN}/{record.folder}") if record and record.folder else None


def library_folder() -> Path | None:
    """Return the folder that holds llama.cpp's shared libraries, or None if they are not installed.

    LLAMA_CPP_LIB_PATH takes precedence, followed by the user's choice. The pinned library never replaces a chosen one
    that is missing.
    """
    if named := os.environ.get("LLAMA_CPP_LIB_PATH"):
        return Path(named)
    if chosen := chosen_folder():
        return chosen if _has_library(chosen) else None
    return pinned_folder()


@functools.cache
def loading_folder() -> Path:
    """Return the folder from which this process loads llama.cpp, even if another is installed later. Raises OSError."""
    if (folder := library_folder()) is None:
        raise FileNotFoundError("llama.cpp is not installed here: run `meshd install`")
    return folder


def library_file(folder: Path, name: str) -> Path:
    """Return the path of the shared library ``name``, with this platform's prefix and suffix."""
    files = [folder / file for file in (f"lib{name}.so", f"lib{name}.dylib", f"{name}.dll", f"lib{name}.dll")]
    return next(filter(os.path.exists, files), files[0])


def blocked_by_windows(complaint: str) -> str:
    """Return an explanation and remedy if the loader error ``complaint`` means Windows blocked a library, or else ""."""
    if "[WinError 4551]" not in complaint:  # Match the error code, because the message is localised.
        return ""
    return (
        "Smart App Control, or your company's policy, blocks llama.cpp's unsigned libraries;"
        " use WSL 2, or switch it off in Windows Security > App & browser control"
    )


def _has_library(folder: Path) -> bool:
    return os.path.exists(library_file(folder, "llama"))  # noqa: PTH110  # Unlike Path.exists, this never raises.
