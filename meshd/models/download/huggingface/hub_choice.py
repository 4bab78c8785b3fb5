"""Chooses a model among the GGUF files of a repository.

Besides models, a repository may contain vision encoders, importance matrices and small draft models. Most of these are
recognised by name. If several files still match, their headers decide. Raises ModelNotFound if none matches.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from meshd.errors import ModelNotFound
from meshd.models.gguf.reader import gguf_name, part_count
from meshd.models.names import DEFAULT_QUANTISATION, plain_quantisation, quantisation_in
from meshd.models.side_files import is_side_file

HEAD_BYTES: Final = 16 << 10
"""The number of leading bytes of a GGUF that are read to find its type and architecture."""

_AUXILIARY_FILE_PATTERN: Final = re.compile(r"mmproj|^(mtp|eagle3|dflash|dspark)[-_.]", re.IGNORECASE)
# GGUFs with these architectures, such as vision encoders and draft heads, cannot run without a main model.
_AUXILIARY_ARCHITECTURES: Final = re.compile(r"clip|eagle\d*|dflash|dspark|.*[-_](assistant|mtp)")
# These quantisations are tried in order if a repository lacks the default one.
_FALLBACK_QUANTISATIONS: Final = (
    *("Q4_K_XL", "Q4_K_L", "Q4_K_S", "Q4_K", "Q4_0", "IQ4_XS", "IQ4_NL", "MXFP4", "MXFP4_MOE"),
    *("Q5_K_M", "Q5_K_S", "Q6_K", "Q8_0", "Q3_K_M"),
)
# llama-quantize treats these names as aliases.
_SYNONYMS: Final = {"Q3_K": "Q3_K_M", "Q4_K": "Q4_K_M", "Q5_K": "Q5_K_M"}
_BIT_WIDTH_ORDER: Final = "456832"  # All other quantisations are ranked by bit width, in this order.


def is_gguf_model(name: str) -> bool:
    """Return whether a file name is that of a GGUF model, or of one part of a split model."""
    file = PurePosixPath(name).name.lower()
    # If the name includes a quantisation, the file is a model quantised with an importance matrix.
    is_matrix = "imatrix" in file and quantisation_in(file) is None
    return (
        file.endswith(".gguf") and not _AUXILIARY_FILE_PATTERN.search(file) and not is_matrix and not is_side_file(name)
    )


def is_projector(name: str) -> bool:
    """Return whether a file name is that of a vision projector GGUF."""
    file = PurePosixPath(name).name.lower()
    return "mmproj" in file and file.endswith(".gguf") and not file.startswith(".") and not is_side_file(name)


def gguf_models(names: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Group a repository's GGUF files into models, and return ``tag -> files``.

    The tag is the quantisation in the file or folder name, or the file name if several models share a quantisation. If
    a model exists both as one file and split, the version with the fewest files is used.
    """
    sets: dict[str, dict[int, list[str]]] = {}
    for name in sorted(filter(is_gguf_model, names)):
        sets.setdefault(_stem(name), {}).setdefault(part_count(Path(name)), []).append(name)
    tags = {stem: quantisation_in(stem) for stem in sets}
    count = Counter(tags.values())
    models = {}
    for stem, tag in tags.items():
        _, files = min(sets[stem].items(), key=lambda each: (len(each[1]) != each[0], each[0]))
        models[tag if tag is not None and count[tag] == 1 else _as_tag(stem)] = tuple(files)
    return models


def choose_gguf(
    models: Mapping[str, Sequence[str]], wanted: str, repository: str, head_of: Callable[[str], bytes] = lambda _: b""
) -> str:
    """Return the tag of the model that matches ``wanted``.

    ``wanted`` is a case-insensitive tag or quantisation, a file name, or "" for the default. ``head_of`` returns the
    first `HEAD_BYTES` of a file.
    """
    fitting = _fitting(models, wanted)
    if not fitting:
        there = (
            f"it has {', '.join(sorted(models))}"
            if models
            else f"it has no GGUF files; take {repository} alone, or look for {repository}-GGUF"
        )
        raise ModelNotFound(f"{repository} has no {wanted[:200]!r}: {there[:600]}")
    return next((tag for tag in fitting if len(fitting) == 1 or _is_model(head_of(models[tag][0]))), fitting[0])


def _fitting(models: Mapping[str, Sequence[str]], wanted: str) -> list[str]:
    """Return the tags that match ``wanted``, best first."""
    stems = {tag: _stem(models[tag][0]) for tag in sorted(models, key=lambda tag: (len(tag), tag))}
    kinds = {tag: plain_quantisation(stem) or "" for tag, stem in stems.items()}
    if not wanted:
        return sorted(kinds, key=lambda tag: _rank(kinds[tag]))
    name = (gguf_name(Path(wanted)) if wanted.lower().endswith(".gguf") else wanted).lower()
    if same := [tag for tag in stems if tag.lower() == name]:
        return same
    named = [tag for tag, stem in stems.items() if name in (_as_tag(stem).lower(), PurePosixPath(stem).name.lower())]
    if named or quantisation_in(wanted) != wanted.upper():
        return named
    exact = [tag for tag, stem in stems.items() if quantisation_in(stem) == wanted.upper()]
    plain = plain_quantisation(wanted) or ""
    alike = [tag for tag, kind in kinds.items() if kind == plain]
    return (
        exact
        or alike
        or [tag for tag, kind in kinds.items() if _SYNONYMS.get(kind) == plain or _SYNONYMS.get(plain) == kind]
    )


def _rank(kind: str) -> tuple[int, int]:
    best = (DEFAULT_QUANTISATION, *_FALLBACK_QUANTISATIONS)
    if kind in best:
        return 0, best.index(kind)
    bits = re.search(rf"(?:Q|FP)([{_BIT_WIDTH_ORDER}])", kind)
    return (1, _BIT_WIDTH_ORDER.index(bits[1])) if bits else (2, int(kind == "F32"))


def _is_model(head: bytes) -> bool:
    """Return False if a GGUF's header shows that it is not a model, or is an auxiliary one such as a draft head."""

    def text(key: bytes) -> str | None:
        # The pattern matches the type and length of a GGUF string shorter than 256 bytes.
        found = re.search(re.escape(key) + rb"\x08\0\0\0(.)\0{7}", head, re.DOTALL)
        return head[found.end() : found.end() + found[1][0]].decode(errors="replace") if found else None

    return text(b"general.type") in (None, "model") and not _AUXILIARY_ARCHITECTURES.fullmatch(
        text(b"general.architecture") or ""
    )


def _stem(name: str) -> str:
    return str(PurePosixPath(name).with_name(gguf_name(Path(name))))


def _as_tag(stem: str) -> str:
    return "".join(char if char.isascii() and (char.isalnum() or char in "._-") else "-" for char in stem)
