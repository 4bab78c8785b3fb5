"""Converts a stored model, a search result, or a name and size into the input of `planning.verdict.judge`."""

from __future__ import annotations

from dataclasses import dataclass

from meshd.errors import MeshdError
from meshd.hosting.model import footprint_of
from meshd.models.catalog import row_of
from meshd.models.dtypes import DTYPES
from meshd.models.search import SearchHit
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.planning.footprint import Estimate, Footprint
from meshd.vocabulary import MB


@dataclass(frozen=True, slots=True)
class SizedModel:
    """A model's sizes and ``engine``, for checking whether it fits a room. ``local`` is set if this device has it."""

    sizes: Footprint | Estimate
    engine: str
    local: LocalModel | None = None

    @classmethod
    def of(cls, local: LocalModel) -> SizedModel:
        return cls(footprint_of(local), DTYPES[local.spec.dtype].engine, local)

    @classmethod
    def stored(cls, model: StoredModel) -> SizedModel:
        """Return the sizes of a stored model. If its config is damaged, estimate them so that listings still include it."""
        spec = model.spec
        try:
            return cls.of(LocalModel.stored(model))
        except MeshdError:
            return cls.estimated(model.name, spec.weight_bytes(spec.whole), DTYPES[spec.dtype].engine)

    @classmethod
    def estimated(cls, name: str, weight_bytes: int, engine: str) -> SizedModel:
        """Return estimated sizes for a model of which only the name and the total weight size are known.

        The catalogue says whether GGUF models of its family can be sharded.
        """
        row = row_of(name) if engine == "llama" else None
        return cls(Estimate(weight_bytes, only_whole=row is not None and row.only_whole), engine)

    @classmethod
    def found(cls, hit: SearchHit, store: ModelStore) -> SizedModel | None:
        """Return the sizes of the model in a search result, or None if its size is unknown. This method blocks."""
        if hit.stored_as and (model := store.find(hit.stored_as)):
            return cls.stored(model)
        return None if hit.size_mb is None else cls.estimated(hit.name, hit.size_mb * MB, hit.engine)

    @property
    def digest(self) -> str:
        return self.local.spec.digest if self.local else ""

    @property
    def weight_mb(self) -> int:
        return -(-self.sizes.weight_bytes // MB)
