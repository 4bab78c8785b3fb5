"""What this device's store held when the daemon last read it. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from meshd.errors import ModelRefused
from meshd.gossip.room_list.messages import ListEntry
from meshd.models.formats.manifest import as_dtype
from meshd.models.storage.store import LocalModel


def describe(local: LocalModel, given: str = "") -> ListEntry:
    """Build the entry of the room's list for a local model. ``given``: the rehearsal model with its options."""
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
    """The digest of a model's stored files, which all its dtypes share. The rehearsal model has none."""
    if local.folder is None:
        return ""
    return local.folder.name.removeprefix("m-")


@dataclass(frozen=True, slots=True)
class StoreSnapshot:
    """The store's model names and complete models at one moment.

    Other processes change the store too: `meshd pull`, `meshd rm`.
    """

    digests: Mapping[str, str] = field(default_factory=dict)  # the files that each name means
    models: Mapping[str, LocalModel] = field(default_factory=dict)  # those that lack no layer, by name
    whole: tuple[ListEntry, ...] = ()  # the same as the list describes them, as many as a report holds
    nonces: Mapping[str, str] = field(default_factory=dict)  # see `RegistryEntry`
    divided: Mapping[str, bool] = field(default_factory=dict)  # see `Manifest`, by the files that are readable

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
