"""The catalog of models with a short name, read from ``catalog.toml``.

None of these models needs a Hugging Face account. This module uses only the standard library, because `mass-equip`
imports it on machines where nothing is installed.
"""

from __future__ import annotations

import pkgutil
import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

# meshd's small built-in model has this short name in the catalog.
BUILT_IN: Final = "smollm2-135m"
GGUF_SUFFIX: Final = "-GGUF"
# A draft model that runs on the same CPU or GPU as its target model must be at least this many times smaller. A draft
# token then costs at most a sixth of a normal token, so speculative decoding pays off at an acceptance rate of two
# thirds.
_MIN_DRAFT_SIZE_RATIO: Final = 6


@dataclass(frozen=True)
class CatalogEntry:
    """One model in the catalog. Sizes are weight sizes in MB (2^20 bytes). Unknown values are 0 or empty."""

    name: str
    repository: str  # This repository holds the GGUF, or the checkpoint if `checkpoint_mb` is set.
    gguf_mb: int
    capabilities: Sequence[str]  # Capabilities are named as in Ollama's /api/show, for example "vision".
    # The vision projector adds this much to the GGUF download. The model can run without loading the projector.
    projector_mb: int = 0
    # A pull uses this GGUF quantisation by default. It is empty for an embedding model's checkpoint, which is always
    # converted to a 16-bit GGUF.
    quantisation: str = ""
    # This size is set if the model has a 16-bit safetensors checkpoint for torch. `repository` then holds that
    # checkpoint, and the GGUF is in a second repository whose name ends in ``-GGUF``.
    checkpoint_mb: int = 0
    # This is false if the model has no ``-GGUF`` repository, in which case meshd converts the checkpoint to a GGUF.
    published: bool = True
    aliases: Sequence[str] = ()
    context: int = 0
    licence: str = ""  # The licence is given by its Hugging Face identifier.
    # The catalog model with this short name can be used as the draft model for speculative decoding. It has the same
    # vocabulary and is at most a fifth of the size.
    draft: str = ""
    # This names a repository that provides the multi-token prediction (draft) head if the model's file lacks it.
    head: str = ""
    note: str = ""  # Only the recommended models (`MENU`) have this short description.
    only_whole: bool = False  # If this is true, the GGUF cannot be sharded, so it must fit on one device.
    tried: bool = False  # This is true if the model was tested with its real weights.

    @cached_property
    def title(self) -> str:
        """The lower-case model name without its publisher, such as ``llama-3.2-3b-instruct``."""
        return title_of(self.repository)

    @cached_property
    def plain_names(self) -> frozenset[str]:
        """Return the model's name and aliases, normalised so that their usual spellings compare equal."""
        return frozenset(map(_normalise_name, (self.name, *self.aliases)))

    def is_in(self, name: str) -> bool:
        """Return whether a stored model's name refers to this catalog model, in any quantisation from any publisher."""
        return self.title in name.lower() or listed(name) is self

    def size_mb(self, *, gguf: bool) -> int:
        """Return the weights' size in MB: the GGUF's if ``gguf`` is set or no checkpoint is listed, else the checkpoint's."""
        return self.gguf_mb if gguf else self.checkpoint_mb or self.gguf_mb

    def gguf_names(self, quantisation: str) -> tuple[str, ...]:
        """Return the names under which this model's GGUF with the given quantisation may be stored.

        If a separate ``-GGUF`` repository is published, the name based on it comes before the name based on
        `repository`.
        """
        own = f"{self.repository}:{quantisation}" if quantisation else self.repository
        beside = self.checkpoint_mb and self.published
        return (f"{self.repository}{GGUF_SUFFIX}:{quantisation}", own) if beside else (own,)


# ``catalog.toml`` is parsed once, on import, and its entries are indexed by short name.
_FILE: Final = tomllib.loads((pkgutil.get_data("meshd.models", "catalog.toml") or b"").decode())
_ROWS: Final = {row["name"]: CatalogEntry(**row, note=_FILE["menu"].get(row["name"], "")) for row in _FILE["model"]}

CATALOG: Final = tuple(_ROWS.values())
MENU: Final = tuple(_ROWS[name] for name in _FILE["menu"])
"""The models that meshd recommends, the best first."""


@lru_cache(maxsize=512)
def _normalise_name(name: str) -> str:
    return re.sub(r"-(instruct|it)$", "", re.sub(r"[:_]", "-", name.lower().removesuffix(":latest")))


def listed(given: str) -> CatalogEntry | None:
    """Look up a short name in any common spelling: ``qwen3-30b-a3b``, ``Qwen3_30B`` or Ollama's ``qwen3:30b``."""
    if "/" in given or len(given) > 200:
        return None
    name = _normalise_name(given)
    return next((row for row in CATALOG if name in row.plain_names), None)


def with_quantisation(given: str) -> tuple[CatalogEntry | None, str]:
    """Split a name such as ``qwen3-4b:Q8_0`` into its catalog entry and its quantisation ("" if absent)."""
    if (row := listed(given)) is not None:
        return row, ""
    found = re.fullmatch(r"(.+?)[:-](i?q\d\w*|b?fp?16)(?::latest)?", given, re.IGNORECASE | re.ASCII)
    return (listed(found[1]), found[2].upper()) if found else (None, "")


def hub_names(given: str) -> tuple[str, ...]:
    """Return the Hugging Face model names that a short name resolves to, GGUFs first."""
    row, quantisation = with_quantisation(given)
    if row is None:
        return ()
    ggufs = row.gguf_names(quantisation or row.quantisation)
    return (*ggufs, row.repository) if row.checkpoint_mb and not quantisation else ggufs


def is_short_name(given: str) -> bool:
    """Return whether ``given`` is a catalog name, with or without a quantisation or ``@dtype`` suffix."""
    return bool(hub_names(given.partition("@")[0]))


def vision_gguf_name(given: str) -> str:
    """Map a catalog vision checkpoint to the name of its GGUF, since only the GGUF accepts images.

    Any other name is returned unchanged.
    """
    rows = (row for row in CATALOG if "vision" in row.capabilities and not row.repository.upper().endswith(GGUF_SUFFIX))
    return next((row.gguf_names(row.quantisation)[0] for row in rows if row.repository.lower() == given.lower()), given)


def name_to_pull(name: str) -> str:
    """Return a model name without its ``@dtype`` suffix, for use in a pull.

    A catalog short name keeps the suffix, because there the suffix selects the safetensors checkpoint.
    """
    stored = name.partition("@")[0]
    return name if listed(stored) else stored


def row_of(name: str) -> CatalogEntry | None:
    """Return the catalog entry for a stored model, or for the base model that it is a variant of."""
    fitting = (row for row in CATALOG if row.title in name.lower())
    return with_quantisation(name)[0] or max(fitting, key=lambda row: len(row.title), default=None)


def draft_model_of(name: str) -> CatalogEntry | None:
    """Return the small model of the same family that can be a draft model for the stored model ``name``."""
    large = row_of(name)
    return listed(large.draft) if large else None


def head_repository(name: str) -> str:
    """Return the Hugging Face repository that provides the draft head for the model ``name``, or ""."""
    row = row_of(name)
    return row.head if row else ""


def helps_on_shared_cpu(name: str, kernels: str) -> bool:
    """Return whether the catalog's draft model speeds up the model ``name`` when both share a processor.

    ``kernels`` is the engine's name for the kernels in use. Only meshd's own kernels verify several draft tokens at the
    cost of one. MoE models do not benefit, because each token activates different experts.
    """
    large = row_of(name)
    small = draft_model_of(name)
    if large is None or small is None or kernels in ("", "library"):
        return False
    has_experts = re.search(r"-a\d+b$", large.name) is not None
    return not has_experts and large.gguf_mb >= _MIN_DRAFT_SIZE_RATIO * small.gguf_mb


def sizes_of(given: str) -> list[str]:
    """Return the short names of all models in the same family as ``given``, such as ``qwen3``."""
    return [row.name for row in CATALOG if family_of(row.name) == family_of(given)]


def family_of(given: str) -> str:
    """Return the lower-case model name without its size: ``qwen3`` for ``Qwen3:4b``."""
    return re.split(r":|[-_](?=\d)", given.lower())[0]


def title_of(repository: str) -> str:
    """Return a repository's lower-case name without its owner, GGUF suffix or ``vendor_`` prefix."""
    name = re.sub(r"[-_]gguf$", "", repository.rpartition("/")[2].lower())
    return re.sub(r"^[a-z-]+_", "", name)
