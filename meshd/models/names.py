"""Resolves the model names that users type to known models. This module does no I/O.

An exact match always wins. Names are case-insensitive, and Hugging Face names are aliases:
``HuggingFaceTB/SmolLM2-135M-Instruct`` is the built-in ``smollm2-135m``, and ``ORG/NAME`` and ``NAME`` match each
other. ``@dtype`` is part of the name. A name may start with the Hub's host, and a page or file URL resolves to its
model. ``:QUANTISATION`` selects a GGUF file other than the default one. A catalog short name matches both the model's
GGUF and its checkpoint. A non-ASCII name matches its `ascii_name`.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final
from urllib.parse import parse_qs, unquote

from meshd import user_text
from meshd.models.catalog import BUILT_IN, CATALOG, hub_names, is_short_name, listed

HUB_NAMES: Final[Mapping[str, str]] = {BUILT_IN: hub_names(BUILT_IN)[-1]}
"""Hub names of the models that are stored under a short name."""

DEFAULT_QUANTISATION: Final = "Q4_K_M"

# This matches the host part of a Hugging Face URL.
_HUB: Final = re.compile(r"(?:https?://+)?(?:www\.)?(?:hf\.co|huggingface\.co)/+", re.IGNORECASE)
# This matches the URL of a model in Ollama's library, and captures the model name.
_OLLAMA: Final = re.compile(r"(?:https?://+)?(?:www\.|registry\.)?ollama\.(?:com|ai)/library/([^/?#]+)", re.IGNORECASE)
_DIGEST_PREFIX: Final = re.compile(r"[0-9a-f]{8,32}")
# In a Hugging Face URL, these path segments are followed by a revision.
_HUB_PAGE_TYPES: Final = ("tree", "blob", "resolve", "raw", "commit")
_QUANTISATION: Final = re.compile(
    r"(?<![A-Za-z0-9])(?:UD[-_])?(?:I?Q[1-8]_[0-9A-Z]+(?:_[0-9A-Z]+)*|TQ[12]_0|MXFP4(?:_MOE)?|NVFP4|BF16|FP?16|FP?32)(?![A-Za-z0-9])",
    re.IGNORECASE,
)
# This matches a quantisation given only as a bit width, as in ``Phi-3-mini-q4.gguf``.
_BITS_ONLY: Final = re.compile(r"(?<![A-Za-z0-9])Q[2-8](?![A-Za-z0-9])", re.IGNORECASE)


def without_host(given: str) -> str:
    """Strip the Hub's host from a model name, or convert a page or file URL to a model name.

    For example, ``https://huggingface.co/ORG/NAME/blob/main/FILE.gguf`` becomes ``ORG/NAME:FILE.gguf``.
    """
    if page := _OLLAMA.match(given):
        return unquote(page[1])
    host = _HUB.match(given)
    if host is None:
        return given
    path, _, query = given[host.end() :].partition("#")[0].partition("?")
    parts = [unquote(part) for part in path.strip("/").split("/")]
    revision = parts[3] if len(parts) > 3 and parts[2] in _HUB_PAGE_TYPES else "main"
    file = [*parse_qs(query).get("show_file_info", []), *parts[4:]][-1:]
    file = file or parts[2:3]  # The path may also be ORG/NAME/FILE.gguf.
    tag = f":{file[0].rpartition('/')[2]}" if file and ".gguf" in file[0].lower() else ""
    return "/".join(parts[:2]) + tag + (f"@{revision}" if revision != "main" else "")


def with_host(given: str) -> str:
    """Convert a Hugging Face URL to Ollama's form, such as ``hf.co/ORG/NAME``. Returns "" if ``given`` lacks the Hub's host."""
    host = _HUB.match(given)
    return f"{host[0].strip('/').rpartition('/')[2]}/{without_host(given)}" if host else ""


def with_tag(name: str) -> str:
    """Append Ollama's default tag ``:latest`` to a name, unless it has a tag or a ``@dtype``, which Ollama does not use."""
    return name if ":" in name or "@" in name else f"{name}:latest"


def ascii_name(text: str) -> str:
    """Convert a non-ASCII file or model name to an ASCII name that every meshd version accepts.

    The result keeps the characters that have an ASCII form, and ends in a hash of the original to avoid collisions.
    Other strings are returned unchanged.
    """
    whole = unicodedata.normalize("NFC", text)
    if whole.isascii() or not whole.isprintable() or re.search(r"[/\\@]", whole):
        return text
    unaccented = "".join(char for char in unicodedata.normalize("NFD", whole) if not unicodedata.combining(char))
    spelled = re.sub(r"[^A-Za-z0-9._-]+", "-", unaccented)[:110].strip(".-") or "model"
    return f"{spelled}-{hashlib.sha256(whole.lower().encode()).hexdigest()[:8]}"


def quantisation_in(text: str) -> str | None:
    """Return the upper-case quantisation in a GGUF's file or folder name, or None."""
    found = _QUANTISATION.findall(text) or _BITS_ONLY.findall(text)
    return found[-1].upper().replace("UD_", "UD-") if found else None


def plain_quantisation(text: str) -> str | None:
    """Return llama.cpp's standard name for the quantisation in ``text``, or None if there is none.

    For example, ``UD-Q4_K_M`` and ``q4`` become ``Q4_K_M``, and ``fp16`` becomes ``F16``.
    """
    kind = (quantisation_in(text) or "").removeprefix("UD-")
    return {"FP16": "F16", "FP32": "F32", "Q4": DEFAULT_QUANTISATION, "Q8": "Q8_0"}.get(kind, kind) or None


def find_model(given: str, known: Iterable[str]) -> str | None:
    """Resolve ``given`` to a known model name. Returns None if there is no match or the name is ambiguous."""
    names = sorted(set(known))
    if exact := _exactly(given, names):
        return exact
    if (row := listed(given)) is not None:  # Other catalog models are excluded, so llama3.2 cannot match llama3.2:1b.
        names = [name for name in names if listed(name) in (None, row)]
    for wanted in _spellings(without_host(given).lower()):
        found = [name for name in names if name.lower() == wanted]
        found = found or [name for name in names if _is_on_hub(name, wanted)]
        found = found or [name for name in names if ":" in name and _is_on_hub(name.partition(":")[0], wanted)]
        found = found or [name for name in names if _is_quantised_alike(name, wanted)]
        if len(found) > 1:
            found = [name for name in found if name.endswith(f":{DEFAULT_QUANTISATION}")]
        if found:
            return found[0] if len(found) == 1 else None
    return next((name for name in names if row is not None and listed(name) is row and is_imported(name)), None)


def spellings_of(given: str, known: Iterable[str]) -> list[str]:
    """Return the known names that are alternative spellings of ``given``.

    Case, the Hub's host and ``:latest`` are ignored, and catalog short names are expanded. Unlike `find_model`, this
    never adds or drops an organisation or a quantisation.
    """
    wanted = set(_spellings(without_host(given).lower()))
    return sorted({name for name in known if wanted & {name.lower(), HUB_NAMES.get(name, name).lower()}})


def exact_model(given: str, known: Iterable[str]) -> str | None:
    """Return the model name that a request to delete ``given`` refers to, or None.

    An exact match is preferred. Otherwise there must be exactly one name that differs only in spelling, such as letter
    case. ``known`` must include deleted names, or else deleting ``poet`` a second time would match and delete ``Poet``.
    """
    names = set(known)
    if exact := _exactly(given, names):
        return exact
    spelled = spellings_of(given, names)
    return spelled[0] if len(spelled) == 1 else None


def existing_spelling(given: str, known: Collection[str]) -> str:
    """Normalise the destination name of a model copy: drop ``:latest``, and reuse the capitalisation of a known name."""
    name = re.sub(r"(?i):latest\Z", "", given)
    return name if name in known else min((each for each in known if each.lower() == name.lower()), default=name)


def names_of_digest(given: str, digests: Mapping[str, str]) -> list[str]:
    """Return the names of the one model whose digest starts with ``given``, a prefix of at least eight hex digits.

    ``digests`` maps names to digests.
    """
    if not _DIGEST_PREFIX.fullmatch(given):
        return []
    names = sorted(name for name, digest in digests.items() if digest.startswith(given))
    return names if len({digests[name] for name in names}) == 1 else []


def deletion_hint(given: str, known: Collection[str]) -> str:
    """Return ``; did you mean X?`` if a name is close but not exact enough for a deletion, or else ""."""
    meant = spellings_of(given, known)
    if not meant and (nearest := find_model(given, known)):
        meant = [nearest]
    if meant:
        return f"; did you mean {' or '.join(meant)}? A deletion takes the exact name"
    return nearest_model(given, known)


def is_imported(name: str) -> bool:
    """Return whether a stored model's name shows that the model was imported from a local file.

    Downloaded models are stored under their Hugging Face names, so apart from the built-in model, only imports have a
    catalog short name.
    """
    return name.partition("@")[0] != BUILT_IN and is_short_name(name)


def is_name_shadowed(name: str, in_use: Collection[str]) -> bool:
    """Return whether a locally imported model's short name already refers to a different model in the cluster.

    ``in_use`` lists the cluster's model names.
    """
    return is_imported(name) and find_model(name, in_use) not in (None, name)


def short_name(name: str, known: Collection[str]) -> str | None:
    """Return the catalog short name that resolves to ``name`` among ``known``, with a quantisation or dtype if needed."""
    ending = re.sub(r"^[^:@]*", "", name)
    rows = [row for row in CATALOG if row.title in name.lower()]
    spellings = (row.name + end for end in ("", ending) for row in rows)
    return next((short for short in spellings if short != name and find_model(short, known) == name), None)


def nearest_model(given: str, known: Iterable[str]) -> str:
    """Return ``; did you mean X?`` if ``given`` looks like a typo of a known name, or else ""."""
    names = {name.lower(): name for name in known}
    return user_text.did_you_mean(given, names, show=names.__getitem__)


def _exactly(given: str, names: Collection[str]) -> str | None:
    """Return the entry of ``names`` that equals ``given``, with or without its ``:latest`` suffix, or None."""
    return next((name for name in (given, given.removesuffix(":latest")) if name in names), None)


def _spellings(wanted: str) -> Iterator[str]:
    """Yield the lower-case name ``wanted`` and its equivalents, expanding short names, file-name tags and ``:latest``."""
    yield wanted
    yield ascii_name(wanted.removesuffix(":latest"))
    short, at, dtype = wanted.partition("@")
    yield from (f"{name.lower()}{at}{dtype}" for name in hub_names(short))
    base, _, tag = wanted.partition(":")
    if tag == "latest":
        yield base
    if tag.endswith(".gguf"):
        yield f"{base}:{tag.removesuffix('.gguf')}"
        if (named := quantisation_in(tag)) is not None:
            yield f"{base}:{named.lower()}"


def _is_quantised_alike(name: str, wanted: str) -> bool:
    """Return whether the lower-case name ``wanted`` refers to the same model with an alias of its quantisation."""
    (place, _, tag), (asked, _, kind) = name.partition(":"), wanted.partition(":")
    alike = quantisation_in(kind) == kind.upper() and plain_quantisation(kind) == plain_quantisation(tag)
    return alike and _is_on_hub(place, asked)


def _is_on_hub(name: str, wanted: str) -> bool:
    """Return whether the lower-case name ``wanted`` is the model's Hub name. Either may omit the organisation."""
    base, at, dtype = name.partition("@")
    organisation, _, rest = f"{HUB_NAMES.get(base, base)}{at}{dtype}".lower().rpartition("/")
    asked, _, asked_rest = wanted.rpartition("/")
    return rest == asked_rest and (asked == organisation or "" in (asked, organisation))
