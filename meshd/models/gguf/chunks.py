"""Recognises a GGUF that was cut into raw chunks, such as ``NAME.gguf.part1of2``, and says how to join them.

Unlike the parts that ``llama-gguf-split`` makes, chunks have no headers of their own.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.side_files import is_side_file

# This matches the file name of one raw chunk of a GGUF.
_CHUNK: Final = re.compile(
    r"(?P<whole>.+\.gguf)[._-]"
    r"(?:part(?P<number>\d{1,3})of(?P<count>\d{1,3})|(?:part|split)[._-]?(?:\d+|[a-z]{1,2})|\d{2,3}|a?[a-z])",
    re.IGNORECASE | re.ASCII,
)


def joined_name(name: str) -> str:
    """Return the name of the complete GGUF for a chunk such as ``NAME.gguf.part1of2``. Other names are unchanged."""
    match = _CHUNK.fullmatch(name)
    return match["whole"] if match else name


def chunked_files(names: Iterable[str]) -> dict[str, list[str]]:
    """Group the raw GGUF chunks among ``names``, and return each complete file's name with its chunks in order."""
    files: dict[str, list[str]] = {}
    for name in sorted(names, key=lambda name: (len(name), name)):
        if _CHUNK.fullmatch(name) and not is_side_file(name):
            files.setdefault(joined_name(name), []).append(name)
    return files


def join_advice(chunks: Sequence[str]) -> str:
    """Return instructions for joining these chunks, with a command for this system's shell."""
    whole = joined_name(chunks[0])
    numbered = [match for match in map(_CHUNK.fullmatch, chunks) if match and match["count"]]
    count = max((int(match["count"]) for match in numbered), default=0)
    if missing := set(range(1, count + 1)) - {int(match["number"]) for match in numbered}:
        return f"part {min(missing)} is missing, and all {count} are needed"
    if os.name == "nt":
        sources = " + ".join(f'"{chunk}"' for chunk in chunks)
        command = f'cmd /c copy /b {sources} "{whole}"'
    else:
        command = f"cat {shlex.join(chunks)} > {shlex.quote(whole)}"
    return f"join them with `{command}`, and pull that file"


def refuse_chunks(path: Path) -> None:
    """Raise ModelRefused if ``path`` is a chunk, a link to one, or a GGUF of which only the chunks exist."""
    with suppress(OSError):  # The caller reports a path that cannot be read.
        for file in (path.absolute(), Path(os.path.realpath(path))):
            whole = file.with_name(joined_name(file.name))
            if whole == file and whole.exists():
                continue
            if chunks := chunked_files(each.name for each in file.parent.iterdir()).get(whole.name):
                advice = join_advice([str(file.with_name(chunk)) for chunk in chunks])
                if whole.exists():
                    advice = f"{whole} exists already, so pull that"
                raise ModelRefused(f"{whole.name} is split into raw parts: {advice}")
