"""Makes a qspec look like that of an earlier version."""

from __future__ import annotations

import json
from pathlib import Path


def make_dated(path: Path) -> None:
    """Give a qspec the header that released versions write."""
    data = path.read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:end])
    del header["__metadata__"]["revision"]
    text = json.dumps(header, separators=(",", ":")).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + data[end:])
