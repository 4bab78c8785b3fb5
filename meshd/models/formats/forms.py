"""The two forms of a model that released versions run only whole, and this one divides (`gguf/division.py`).

Both have the same files, and so one digest and one folder. They differ in the manifest's survey and sizes, in the rows that an
engine returns, and in the qspec. Blocking. Errors: ModelRefused, OSError.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.manifest import Manifest, read_manifest, write_manifest
from meshd.system.deletion import delete_own


def take_form(folder: Path, other: Manifest) -> bool:
    """Give the model in ``folder`` the form of another manifest of its digest. It loses its qspec. False if it had that form."""
    own = read_manifest(folder)
    if own.spec.digest != other.spec.digest:
        raise ModelRefused(f"a manifest for digest {other.spec.digest} came, {own.spec.digest} was asked for")
    if own.divided == other.divided:
        return False
    delete_own(folder, [folder / QSPEC_FILE])
    spec = replace(other.spec, name=own.spec.name, eos_ids=own.spec.eos_ids, bos_id=own.spec.bos_id)
    write_manifest(folder, replace(own, spec=spec, survey=other.survey, divided=other.divided))
    return True


def keep_form(old: Path, new: Path) -> bool:
    """Give a new copy the form of the one that it replaces, on which other nodes may count. True if it had the other."""
    try:
        before = read_manifest(old)
    except (ModelRefused, OSError):
        return False
    return take_form(new, before)
