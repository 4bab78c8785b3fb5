"""Helpers for local sources: parsing a path, deriving a model name from it, and detecting changed files.

Errors are raised as UsageError, with a suggested correction.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from pathlib import Path

from meshd.errors import UsageError
from meshd.models.catalog import BUILT_IN
from meshd.models.names import ascii_name
from meshd.models.side_files import is_side_file
from meshd.models.sources.suggestions import nearest_name
from meshd.vocabulary import is_model_name


def is_on_disk(given: str) -> bool:
    """Return whether ``given`` is an existing GGUF file or model folder, even if it is also a valid model name."""
    return os.path.isfile(given if given.lower().endswith(".gguf") else f"{given}/config.json")  # noqa: PTH113 - Path.is_file can raise


def is_url(text: str) -> bool:
    """Return whether ``text`` is a URL."""
    return re.match(r"(https?|ftp)://", text, re.IGNORECASE) is not None


def typed_path(text: str) -> Path | None:
    """Return ``text`` as a path, which need not exist. Returns None for a URL or the built-in model's name."""
    if is_url(text) or text.lower() == BUILT_IN:
        return None
    try:
        path = Path(text).expanduser()
    except RuntimeError:  # The path names an unknown user, as in ~nobody/x.
        raise UsageError(f"{text[:200]!r}: no such user; your own home folder is ~/") from None
    if os.sep == "/" and "\\" in text and not passes(path.exists):
        raise UsageError(f"{text[:200]!r} has the backslashes of Windows: write / here; under WSL, C:\\ is /mnt/c/")
    return path


def fingerprint_of(paths: Iterable[Path], *, quantised: bool) -> str:
    """Return a string that changes whenever one of the files or the storage format changes. Raises OSError."""
    files = {str(file): file.stat() for file in paths if not is_side_file(file.name) and file.is_file()}
    return ascii([quantised, *sorted((name, its.st_size, its.st_mtime_ns) for name, its in files.items())])


def path_hint(path: Path) -> str:
    """Return the hint to append to the error for a path that does not exist."""
    try:
        near = nearest_name(path.name, (entry.name for entry in path.parent.iterdir() if not is_side_file(entry.name)))
    except OSError:
        near = ""
    return near or "; check the path. On the hub a model is org/name or org/name:Q4_K_M"


def passes(check: Callable[[], bool]) -> bool:
    """Return the result of a check such as `Path.is_file`, or False if it raises OSError."""
    try:
        return check()
    except OSError:  # The name may be too long, for example.
        return False


def name_from(text: str) -> str:
    """Convert a file or folder name to a valid model name."""
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", ascii_name(text))[:120].strip(".-")
    if not is_model_name(name):
        raise UsageError(f"{text[:200]!r} gives no model name; rename it to letters, digits, '.', '_' and '-'")
    return name
