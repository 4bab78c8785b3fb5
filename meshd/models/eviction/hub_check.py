"""Asks the hub whether it still gives this device the files that a stored model was made of. Blocking.

As a job it takes the model's folder, and ends with status 0 if so. A repository may have been deleted, gated or rewritten.
"""

from __future__ import annotations

import sys
from pathlib import Path

from meshd.errors import MeshdError
from meshd.models.formats.manifest import read_manifest
from meshd.models.sources.table import source_of


def is_at_hub(folder: Path, endpoint: str | None = None) -> bool:
    """Whether the hub has the model in ``folder``. False if it cannot be asked. ``endpoint``: its address, if not the usual."""
    try:
        manifest = read_manifest(folder)
        return source_of(folder, manifest).still_has(manifest, endpoint)
    except MeshdError:
        return False


if __name__ == "__main__":
    sys.exit(not is_at_hub(Path(sys.argv[1])))
