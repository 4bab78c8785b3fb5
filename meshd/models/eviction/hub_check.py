"""Checks whether this device can still download a stored model's source files from the Hub.

The repository may have been deleted, gated or rewritten. Run as a subprocess, this module takes the model's folder and
exits with status 0 if the files are available. The check blocks.
"""

from __future__ import annotations

import sys
from pathlib import Path

from meshd.errors import MeshdError
from meshd.models.formats.manifest import read_manifest
from meshd.models.sources.table import source_of


def is_at_hub(folder: Path, endpoint: str | None = None) -> bool:
    """Return whether the model stored in ``folder`` can still be downloaded. ``endpoint`` overrides the Hub's URL."""
    try:
        manifest = read_manifest(folder)
        return source_of(folder, manifest).still_has(manifest, endpoint)
    except MeshdError:
        return False


if __name__ == "__main__":
    sys.exit(not is_at_hub(Path(sys.argv[1])))
