"""Preserves the files that a model's digest does not cover when a new copy replaces the model.

The store has one folder per digest, shared by all names with that digest. Pulling the same weights again must therefore
not lose the existing layers, qspec, projector, draft head or generation config. All calls block, and may raise OSError.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import INDEX_FILE, QSPEC_FILE, read_checkpoint
from meshd.models.formats.manifest import read_manifest, write_manifest
from meshd.models.formats.sidecars import sidecars_of
from meshd.models.storage import backup
from meshd.models.storage.own_files import LAYER_FILE

# This file holds stop tokens, sampling defaults and additional chat templates.
_GENERATION_FILE: Final = "generation_config.json"


def carry_over(old: Path, new: Path, *, adds_a_name: bool) -> list[str]:
    """Add the files that only the model folder ``old`` has to the folder ``new``, which is not installed yet.

    If both folders have a file, the new version is normally kept. If the pull only gives an existing model another name
    (``adds_a_name``), the old version is kept, so that users of its other names see no change. Returns the names of the
    parts of ``new`` that were discarded for that reason.
    """
    _take_weights(old, new)
    if _is_intact(old, QSPEC_FILE) and not (new / QSPEC_FILE).exists():
        _link_or_copy(old, new, QSPEC_FILE)
    try:
        before = read_manifest(old)
    except (ModelRefused, FileNotFoundError):
        return []
    manifest = read_manifest(new)
    overruled = []
    for sidecar, record in sidecars_of(before).items():
        brought = sidecar.record_in(manifest)
        if brought is not None and (brought == record or not adds_a_name):
            continue
        if brought is not None:
            overruled.append(str(sidecar))
        _link_or_copy(old, new, sidecar.file)
        manifest = replace(manifest, **sidecar.recorded(record))
    if adds_a_name and _is_intact(old, _GENERATION_FILE):
        own = new / _GENERATION_FILE
        if own.is_file() and own.read_bytes() != (old / _GENERATION_FILE).read_bytes():
            overruled.append("generation config")
        _link_or_copy(old, new, _GENERATION_FILE)
        manifest = replace(manifest, spec=replace(before.spec, name=manifest.spec.name))
    write_manifest(new, manifest)
    return overruled


def _take_weights(old: Path, new: Path) -> None:
    """Link or copy the weight files that the folder ``new`` lacks from the folder ``old``, so that none is lost."""
    if not old.is_dir():
        return
    brought = read_checkpoint(new)
    if not brought.absent:
        return
    places = {name: file for name, file in brought.absent.items() if LAYER_FILE.fullmatch(file)}
    with suppress(ModelRefused):  # If the index is unreadable, layer files are recognised by name.
        places |= {name: tensor.file for name, tensor in read_checkpoint(old).tensors.items() if name in brought.absent}
    for file in set(places.values()) - {tensor.file for tensor in brought.tensors.values()}:
        _link_or_copy(old, new, file)
    if any(brought.absent[name] != file for name, file in places.items()):
        index = {name: tensor.file for name, tensor in brought.tensors.items()} | dict(brought.absent) | places
        (new / INDEX_FILE).write_text(json.dumps({"weight_map": index}), encoding="utf-8")


def _is_intact(folder: Path, name: str) -> bool:
    return (folder / name).is_file() and not backup.differs(folder, [name])


def _link_or_copy(old: Path, new: Path, name: str) -> None:
    """Link or copy one file from the folder ``old`` into the folder ``new``, if the file exists.

    An optional file such as the vision projector may be listed in the manifest but absent, if this device does not hold
    the layer that uses it.
    """
    (new / name).unlink(missing_ok=True)
    if (old / name).is_file():
        try:
            os.link((old / name).resolve(), new / name)
        except (OSError, AttributeError):  # Some file systems have no hard links, and Termux's Python lacks `os.link`.
            shutil.copyfile(old / name, new / name)
