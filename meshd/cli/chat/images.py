"""Finds the image files that a prompt refers to, as in `What is this? ./a.jpg`."""

from __future__ import annotations

import base64
import mimetypes
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import typer

from meshd.cli.shared.reports import first_hive
from meshd.client import Client, RequestFailed
from meshd.client.answer import Content
from meshd.errors import UsageError
from meshd.inference.images import MAX_FILE_BYTES

_IMAGE_EXTENSION: Final = re.compile(
    r"\.(?:png|jpe?g|jfif|webp|avif|gif|bmp|hei[cf]|tiff?)\b(?!\.?[\w/-])", re.IGNORECASE
)
_PATH_START: Final = re.compile(r"(?<![^\s'\"(])(?=\S)")
_EXPLICIT_PATH: Final = re.compile(r"(?<!\S)['\"]?((?:\.{1,2}|~)?/[^\s'\"]*)\Z")
_MAX_PATH_CHARS: Final = 1024


def accepts_images(client: Client, model: str | None) -> bool:
    """Return whether a model (default: the node's first) accepts images. Raises NoEntry."""
    try:
        return "vision" in client.post("/api/show", {"model": model or first_hive(client).model})["capabilities"]
    except RequestFailed:  # The model is not available yet. The request itself will fail if it does not accept images.
        return True


def with_images(text: str, model_sees: Callable[[], bool], before: str = "") -> Content:
    """Build a chat message's content from the images named in `text`, then `before`, then the rest of `text`.

    `before` is piped input. It is untrusted, so file names in it are never opened. If the model does not accept images,
    the file names stay in the text. Raises UsageError.
    """
    paths, rest, at = list[Path](), "", 0
    for ending in _IMAGE_EXTENSION.finditer(text):
        start, path = _file_before(text, max(at, ending.end() - _MAX_PATH_CHARS), ending.end())
        if path is not None:
            quoted = text[start - 1 : start] in ("'", '"') and text[ending.end() :].startswith(text[start - 1])
            paths.append(path)
            rest += text[at : start - quoted].rstrip(" ")
            at = ending.end() + quoted
        elif meant := _EXPLICIT_PATH.search(text, at, ending.end()):
            typer.echo(f"[there is no file {meant[1]}, so the model gets only the file name]", err=True)
    if paths and not model_sees():
        typer.echo(
            f"[this model does not support images, so it gets only the file name of {', '.join(map(str, paths))}]",
            err=True,
        )
        paths = []
    said = "\n\n".join(filter(None, [before, (rest + text[at:]).strip() if paths else text]))
    return [*map(_part, paths), {"type": "text", "text": said}] if paths else said


def _file_before(text: str, first: int, end: int) -> tuple[int, Path | None]:
    """Find the longest path of an existing file that ends at index ``end`` of ``text``.

    Return the path's start index and the path, or ``end`` and None if there is no such file. The path may contain
    spaces, which a terminal escapes with backslashes when a file is dragged into it.
    """
    for beginning in _PATH_START.finditer(text, first, end):
        name = text[beginning.start() : end]
        for spelling in (name, re.sub(r"\\(.)", r"\1", name)):
            try:
                if (path := Path(spelling).expanduser()).is_file():
                    return beginning.start(), path
            except (OSError, RuntimeError, ValueError):
                # The name is too long for a path, or starts with an unknown ~user.
                continue
    return end, None


def _part(path: Path) -> dict[str, object]:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from None
    if len(data) > MAX_FILE_BYTES:
        raise UsageError(f"{path} is above {MAX_FILE_BYTES >> 20} MB, the size limit for an image; use a smaller file")
    kind = mimetypes.guess_type(path.name)[0] or "application/octet-stream"
    return {"type": "image_url", "image_url": {"url": f"data:{kind};base64,{base64.b64encode(data).decode()}"}}
