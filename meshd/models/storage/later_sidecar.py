"""Adds an optional file (sidecar), such as a vision projector, to an installed model without changing its digest.

The function blocks, and may raise StoreFull or StateError.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from meshd import system
from meshd.models.files import disk_errors
from meshd.models.formats.manifest import SidecarRecord, read_manifest, write_manifest
from meshd.models.formats.sidecars import Sidecar
from meshd.models.side_files import is_side_file
from meshd.models.storage import backup


def add_sidecar(folder: Path, sidecar: Sidecar, record: SidecarRecord, scratch: Path) -> None:
    """Record a sidecar in the manifest of the model in ``folder``, and move its files there from ``scratch``.

    ``scratch`` must be on the same disk. It is empty if the file will be fetched from a peer later.
    """
    with disk_errors(folder.parent), backup.changing(folder):
        write_manifest(scratch, replace(read_manifest(folder), **sidecar.recorded(record)))
        files = (file for file in scratch.iterdir() if not is_side_file(file.name))
        for file in sorted(files, key=lambda file: file.name != sidecar.file):
            system.flush(file)
            system.replace(file, folder / file.name)
