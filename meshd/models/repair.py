"""Repairs damaged tensors from the model's source: the Hub, or the file or folder that it was imported from.

Only the damaged tensors are read. The daemon runs this in a subprocess, ``python -m meshd.models.repair FOLDER
[--offline]``, because the Hub and GGUF libraries are larger than the daemon itself. The subprocess reads one tensor
name per line from stdin. If any tensor is still damaged, it prints one line to stderr and exits with status 1. A repair
may raise ModelRefused, ModelNotFound, LocalError, StoreFull or StateError.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path

from meshd.errors import MeshdError, ModelRefused
from meshd.models.files import disk_errors
from meshd.models.sources.source import PullContext, tensor_changed
from meshd.models.sources.table import source_of
from meshd.models.storage.shard import TensorRepair
from meshd.models.storage.store import ModelStore


def repair_from_source(
    folder: Path, names: Collection[str], *, endpoint: str | None = None, offline: bool = False
) -> None:
    """Rewrite the named tensors of the model in ``folder`` from its source. ``offline`` forbids using the Hub."""
    repair = TensorRepair(folder, names)
    source = source_of(folder, repair.manifest)
    sizes = {tensor.name: tensor.size_bytes for tensor in repair.wanted()}
    if offline and not source.local:
        raise ModelRefused("--offline forbids the hub")
    context = PullContext(ModelStore(folder.parent), endpoint=endpoint)
    have = dict.fromkeys(sizes, 0)
    with disk_errors(folder):
        for name, piece in source.read_tensors(sizes, context):
            try:
                repair.write(name, have[name], piece)
            except ModelRefused:
                raise tensor_changed(source, name) from None
            have[name] += len(piece)


def main(folder: str, *flags: str) -> int:
    """Repair the tensors whose names are listed on stdin, and return the exit status."""
    try:
        repair_from_source(Path(folder), sys.stdin.buffer.read().decode().splitlines(), offline="--offline" in flags)
    except MeshdError as error:
        sys.stderr.write(f"{error.message}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
