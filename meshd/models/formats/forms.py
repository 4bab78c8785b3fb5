"""Switches a stored model between two forms: whole, as released versions run it, and divided (`gguf/division.py`).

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
    """Make the model in ``folder`` whole or divided, to match another manifest with the same digest.

    The model loses its qspec. Returns False if it had that form already.
    """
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
    """Make a new copy whole or divided like the copy that it replaces, since other nodes may rely on that form.

    Returns whether the new copy changed.
    """
    try:
        before = read_manifest(old)
    except (ModelRefused, OSError):
        return False
    return take_form(new, before)
