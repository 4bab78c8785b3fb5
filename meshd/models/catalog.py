"""The models that have a short name. Each comes from its makers' repository on the hub, and needs no account. Pure.

It needs only the standard library, because `mass-equip` reads it where nothing is installed.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

BUILT_IN: Final = "smollm2-135m"
GGUF_SUFFIX: Final = "-GGUF"
_DRAFT_SHARE: Final = 0.2  # a larger draft model costs more time than its guesses save


@dataclass(frozen=True, slots=True)
class ListedModel:
    """A row of the catalog. The GGUF is ``quantisation`` in ``REPOSITORY-GGUF`` if that is ``published``, and else is made
    of the checkpoint. Sizes are in MB (2^20)."""

    name: str
    repository: str
    checkpoint_mb: int
    quantisation: str
    gguf_mb: int
    note: str
    published: bool = True

    def is_in(self, name: str) -> bool:
        """Whether a stored name, of any maker or quantisation, is one of this model."""
        return self.repository.partition("/")[2].lower() in name.lower()

    def gguf_names(self, quantisation: str) -> tuple[str, ...]:
        """The names of the makers' GGUF, if there is one, and of one that meshd made."""
        made = f"{self.repository}:{quantisation}"
        return (f"{self.repository}{GGUF_SUFFIX}:{quantisation}", made) if self.published else (made,)


CATALOG: Final = (
    ListedModel(
        BUILT_IN, "HuggingFaceTB/SmolLM2-135M-Instruct", 257, "Q4_K_M", 101, "for a first try", published=False
    ),
    ListedModel("smollm2-360m", "HuggingFaceTB/SmolLM2-360M-Instruct", 690, "Q8_0", 369, "simple English"),
    ListedModel("qwen2.5-0.5b", "Qwen/Qwen2.5-0.5B-Instruct", 940, "Q4_K_M", 469, "many languages"),
    ListedModel("qwen3-0.6b", "Qwen/Qwen3-0.6B", 1430, "Q8_0", 610, "reasons, calls tools"),
    ListedModel("smollm2-1.7b", "HuggingFaceTB/SmolLM2-1.7B-Instruct", 3264, "Q4_K_M", 1007, "good English"),
    ListedModel("qwen3-1.7b", "Qwen/Qwen3-1.7B", 3880, "Q8_0", 1750, "for small boards"),
    ListedModel("qwen3-4b", "Qwen/Qwen3-4B", 7670, "Q4_K_M", 2382, "for everyday questions"),
    ListedModel("qwen3-8b", "Qwen/Qwen3-8B", 15_620, "Q4_K_M", 4795, "for code and agents"),
    ListedModel("qwen3-14b", "Qwen/Qwen3-14B", 28_170, "Q4_K_M", 8585, "slow without a GPU"),
    ListedModel("qwen3-30b-a3b", "Qwen/Qwen3-30B-A3B", 58_240, "Q4_K_M", 17_697, "computes 3B per token"),
)


def listed(given: str) -> ListedModel | None:
    """The row for a short name in any usual spelling: ``qwen3-30b-a3b``, ``Qwen3_30B``, Ollama's ``qwen3:30b``."""
    name = re.sub(r"[:_]", "-", given.lower().removesuffix(":latest")).removesuffix("-instruct")
    return next((row for row in CATALOG if name in (row.name, "-".join(row.name.split("-")[:2]))), None)


def hub_names(given: str) -> tuple[str, ...]:
    """What a short name stands for on the hub, the GGUFs first. ``qwen3-4b:Q8_0`` selects another quantisation."""
    if (row := listed(given)) is not None:
        return *row.gguf_names(row.quantisation), row.repository
    found = re.fullmatch(r"(.+?)[:-](i?q\d\w*|b?fp?16)", given, re.IGNORECASE | re.ASCII)
    if found and (row := listed(found[1])) is not None:
        return row.gguf_names(found[2].upper())
    return ()


def name_to_pull(name: str) -> str:
    """What to pull for a model that may end in ``@dtype``. A short name keeps that ending, which selects its checkpoint."""
    stored = name.partition("@")[0]
    return name if listed(stored) else stored


def sizes_of(given: str) -> list[str]:
    """The short names of the family that ``given`` begins with, such as ``qwen3``."""
    return [row.name for row in CATALOG if family_of(row.name) == family_of(given)]


def sibling_of(name: str) -> ListedModel | None:
    """The small model of the same family that can guess the tokens of the stored model ``name``."""
    large = listed(name) or next((row for row in CATALOG if row.is_in(name)), None)
    if large is None:
        return None
    small = next(row for row in CATALOG if family_of(row.name) == family_of(large.name))
    return small if small.checkpoint_mb <= _DRAFT_SHARE * large.checkpoint_mb else None


def family_of(given: str) -> str:
    """A name without its size, in lower case: ``qwen3`` for ``Qwen3:4b``."""
    return re.split(r"[-:_]", given.lower())[0]
