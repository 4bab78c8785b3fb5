"""Recognises the metadata files that file managers, file servers and sync tools create, such as ``.DS_Store``."""

from __future__ import annotations

import re
from typing import Final

_SIDE_FILE: Final = re.compile(
    r"\._.*|\.DS_Store|\.AppleDouble|__MACOSX|\.Trash.*"
    r"|Thumbs\.db|desktop\.ini|System Volume Information|\$RECYCLE\.BIN|.*:Zone\.Identifier"
    r"|@eaDir|#recycle|\.@__thumb|lost\+found|\.(nfs|smbdelete|fuse_hidden)[0-9a-z.]+"
    r"|.*\.sync-conflict-.*|.*conflicted copy.*|\.syncthing\..*|\.stversions",
    re.IGNORECASE,
)


def is_side_file(name: str) -> bool:
    """Return whether a name or relative path is a system metadata file, or is inside such a folder.

    Many have the same extension as the file that they accompany: macOS writes ``._model.gguf`` next to ``model.gguf``.
    """
    return any(map(_SIDE_FILE.fullmatch, name.split("/")))
