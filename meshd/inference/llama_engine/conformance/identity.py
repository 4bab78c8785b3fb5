"""Identifies a llama.cpp library by its files, because a patched build still reports its original version."""

from __future__ import annotations

import functools
import hashlib
import re
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine import devices, location

# GPU backends are left out. They take up to a gigabyte, and their results never count as reproducible.
_IDENTIFYING_FILE: Final = re.compile(r"(lib)?(llama|mtmd|ggml(-base|-cpu.*)?)[.\d]*\.(so|dylib|dll)[.\d]*")


def identity_of(folder: Path) -> str:
    """Return a hash of the contents of the libraries in ``folder``. Raises OSError."""
    paths = {path.resolve() for path in folder.iterdir() if _IDENTIFYING_FILE.fullmatch(path.name) and path.is_file()}
    digests = set()
    for path in paths:
        with path.open("rb") as file:
            digests.add(hashlib.file_digest(file, "sha256").digest())
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()[:12]


@functools.cache
def unpinned_identity() -> str:
    """Return the identity of this process's library, or "" if it is the installed pin or an exact copy of it."""
    if location.library_folder() is None:
        return ""
    folder = location.loading_folder()
    if folder == _installed_pin() and devices.library_version() == location.VERSION:
        return ""
    identity = identity_of(folder)
    pinned = reference_folder()
    return "" if pinned and identity == identity_of(pinned) else identity


def library_name() -> str:
    """Return the name by which the user knows this process's library, or "" for the installed pin."""
    record = location.choice_record()
    if record and isinstance(record.choice, dict) and location.loading_folder() == location.chosen_folder():
        return str(record.choice.get("name"))
    return unpinned_identity() and f"custom-{unpinned_identity()}"


def reference_folder() -> Path | None:
    """Return the folder of the pin with which this process's unpinned library can be compared, or None."""
    pinned = _installed_pin()
    return None if pinned == location.loading_folder() else pinned


def _installed_pin() -> Path | None:
    """Return the pin's folder, or None if it is missing or pip has replaced it by compiling other bindings."""
    compiled = location.compiled_folder()
    is_replaced = compiled and not (compiled.parents[1] / f"llama_cpp_python-{location.BINDINGS}.dist-info").exists()
    return None if is_replaced else location.pinned_folder()
