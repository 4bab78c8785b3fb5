"""An immutable snapshot of the models in this device's store."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from meshd.errors import ModelRefused
from meshd.gossip.room_list.messages import ListEntry
from meshd.models.formats.manifest import as_dtype
from meshd.models.storage.store import LocalModel


def describe(local: LocalModel, given: str = "") -> ListEntry:
    """Build the model list entry for a local model. ``given`` is a synthetic test model's name with its options."""
    spec = local.spec
    return ListEntry(
        spec.name,
        given or spec.name,
        spec.digest,
        files_of(local),
        spec.dtype,
        spec.num_layers,
        spec.weight_bytes(spec.whole),
        spec.context,
        local.quantisation and local.quantisation[:32],
        sees=local.projector is not None,
        task=local.task,
    )


def files_of(local: LocalModel) -> str:
    """Return the digest of a model's stored files, which all its dtypes share, or "" for the synthetic test model."""
    if local.folder is None:
        return ""
    return local.folder.name.removeprefix("m-")


@dataclass(frozen=True, slots=True)
class StoreSnapshot:
    """A snapshot of the model names and completely downloaded models in the store.

    It can become stale, because other processes such as `meshd pull` and `meshd rm` also change the store.
    """

    digests: Mapping[str, str] = field(default_factory=dict)  # This maps each name to the digest of its files.
    models: Mapping[str, LocalModel] = field(default_factory=dict)  # These are the completely stored models, by name.
    whole: tuple[ListEntry, ...] = ()  # These are the list entries of `models`, truncated to fit in a report.
    nonces: Mapping[str, str] = field(default_factory=dict)  # This maps each name to its `RegistryEntry` nonce.
    # This maps each readable model's digest to whether it is stored sharded (see `Manifest`).
    divided: Mapping[str, bool] = field(default_factory=dict)

    def has(self, name: str, files: str) -> bool:
        """Whether the store maps ``name`` to the files with the digest ``files``."""
        return self.digests.get(name) == files

    def described(self, name: str) -> ListEntry | None:
        """Return the list entry of the completely stored model ``name`` (``@dtype`` allowed), or None."""
        base, _, dtype = name.partition("@")
        with suppress(KeyError, ModelRefused):
            local = self.models[base]
            spec = as_dtype(local.spec, dtype or local.spec.dtype)
            return describe(replace(local, spec=replace(spec, name=name)))
        return None
