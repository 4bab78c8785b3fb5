"""Switches a stored model between its unsharded form and its shardable (*divided*) form.

Earlier releases can run some architectures only unsharded (see `gguf/division.py`). Both forms of such a model have the
same files, and so share a digest and a folder. They differ in the manifest's sizes and per-layer cache description
(survey), in the activations that the engine returns, and in the reference outputs (qspec). All calls block, and may
raise ModelRefused or OSError.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.manifest import Manifest, read_manifest, write_manifest
from meshd.system.deletion import delete_own


def take_form(folder: Path, other: Manifest) -> bool:
    """Make the model in ``folder`` shardable or unshardable, to match the manifest ``other`` with the same digest.

    A change deletes the model's reference outputs (qspec). Returns False if the model already matched.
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


def preserve_shardability(old: Path, new: Path) -> bool:
    """Make the model in ``new`` shardable or unshardable, to match the folder ``old`` that it replaces.

    Other nodes may rely on that setting. Returns whether ``new`` was changed.
    """
    try:
        before = read_manifest(old)
    except (ModelRefused, OSError):
        return False
    return take_form(new, before)
