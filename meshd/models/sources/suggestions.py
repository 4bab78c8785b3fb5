"""Suggests corrections for an unknown model name."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from meshd import user_text
from meshd.models.catalog import CATALOG, CatalogEntry, family_of, sizes_of

# Error messages use this text to list the accepted ways to name a model.
NAME_FORMS: Final = (
    "give a name that `meshd run` offers, org/name or org/name:Q4_K_M of the hub, a folder, or a .gguf file"
)
_SEARCH_HINT: Final = "`meshd search WORDS` finds more, also the models of Ollama's library"


def suggestion(text: str, known: Iterable[str], room_mb: float = math.inf) -> str:
    """Return the hint to append to the error for an unknown model name.

    Catalog models whose weights fit in ``room_mb`` are preferred.
    """
    fitting = [row for row in CATALOG if row.gguf_mb <= room_mb]
    if sizes := sizes_of(text):
        held = [row.name for row in fitting if row.name in sizes]
        which = "" if held == sizes else f". The room has the memory for {' and '.join(held) or 'none of them'}"
        return f": take one of {', '.join(sizes)}, or org/name of the hub{which}"
    if near := _nearest_listed(text, known, fitting):
        return near
    for row in sorted(CATALOG, key=lambda row: row.gguf_mb):
        if near := _nearest_listed(text, (), [row]):
            return f"{near} The room is too small for it, and `meshd run` offers models that fit"
    return f": {NAME_FORMS}. {_SEARCH_HINT}"


def _nearest_listed(text: str, known: Iterable[str], rows: Collection[CatalogEntry]) -> str:
    """Suggest the most similar model name, or else the sizes of the most similar model family."""

    def sizes(family: str) -> str:
        return " or ".join(row.name for row in rows if family_of(row.name) == family)

    names = [*known, *(name for row in rows for name in (row.name, *row.aliases))]
    families = {family_of(row.name) for row in rows}
    return nearest_name(text, names) or user_text.did_you_mean(family_of(text), families, show=sizes, likeness=0.7)


def nearest_name(text: str, names: Iterable[str]) -> str:
    """Return a hint that names the closest match in ``names``, or "".

    The similarity threshold is stricter than for settings, because unrelated model names often share a size and suffix.
    """
    spelled = {name.lower(): name for name in names if name != text}
    return user_text.did_you_mean(text, spelled, show=spelled.__getitem__, likeness=0.7)
