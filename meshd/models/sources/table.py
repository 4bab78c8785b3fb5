"""Lists the source types, and finds the source for a typed name or a stored model.

This module reads the disk but never the network. It raises ModelRefused, or UsageError with a suggested correction.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.errors import ModelRefused, UsageError
from meshd.models.dtypes import GGUF
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped
from meshd.models.formats.manifest import Manifest
from meshd.models.names import without_host
from meshd.models.quantize.mixtures import parse_quantisation
from meshd.models.sources.folder import FolderSource
from meshd.models.sources.gguf_file import GgufFileSource
from meshd.models.sources.hub import HubSource
from meshd.models.sources.paths import is_url
from meshd.models.sources.source import Source
from meshd.models.sources.suggestions import NAME_FORMS, suggestion
from meshd.models.storage.own_files import SOURCE_FILE

SOURCES: Final[tuple[type[Source], ...]] = (GgufFileSource, FolderSource, HubSource)
"""The source types, in the order in which they are tried when a model name is parsed."""

# These sections of the Hugging Face site do not contain models.
_NON_MODEL_SECTIONS: Final = ("datasets", "spaces", "collections", "papers", "blog", "docs")


def recognise(given: str, *, quantised: bool = False, known: Collection[str] = (), room_mb: float = math.inf) -> Source:
    """Return the source for a name, path or URL that the user typed.

    If ``quantised`` is true, a short name refers to its GGUF, unless it ends in ``@dtype`` or is itself among the
    ``known`` names. ``known`` and ``room_mb`` are also used to suggest corrections (see `suggestion`).
    """
    given = user_text.unquoted(given.strip())
    text = without_host(given)
    if not given or "\0" in text:
        raise UsageError(f"{given!r} is not a model to pull: {NAME_FORMS}")
    if (
        text != given
        and "ollama." not in given.lower()
        and ("/" not in text or text.partition("/")[0] in _NON_MODEL_SECTIONS)
    ):
        raise UsageError(
            f"{given[:200]!r} is not the page of a model, which looks like https://huggingface.co/ORG/NAME"
        )
    for kind in SOURCES:
        if source := kind.recognise(text, known, quantised=quantised):
            return source
    if is_url(text):
        raise UsageError(
            f"{given[:200]!r} is not on huggingface.co: download the model and give its path, or name a mirror in HF_ENDPOINT"
        )
    raise UsageError(f"{given[:200]!r} cannot be pulled{suggestion(text[:200], known, room_mb)}")


def to_quantize(given: str, mixture: str, known: Collection[str] = ()) -> Source:
    """Return a source that quantises the checkpoint ``given`` to the scheme ``mixture``."""
    source = recognise(given, known=known)
    mixture = parse_quantisation(mixture)
    if source.is_gguf:
        raise UsageError(f"{given[:200]!r} is a GGUF already: --quantize takes a checkpoint of safetensors")
    name = source.name if source.local else source.place
    return replace(source, name=f"{name}:{mixture}", quantised=True, mixture=mixture)


def remember_source(folder: Path, source: Source) -> None:
    """Record a model's source in its folder before installation, so that its tensors can be repaired later."""
    document = {"kind": source.KIND, "place": source.place, "tag": source.tag, "mixture": source.mixture}
    (folder / SOURCE_FILE).write_text(json.dumps(document))


def remembered_source(folder: Path) -> Source | None:
    """Return the source recorded in a model's folder, without its name and revision.

    Returns None if the model came from a peer.
    """
    if not (folder / SOURCE_FILE).is_file():
        return None
    document = parse_json_untrusted(read_capped(folder / SOURCE_FILE, JSON_CAP_BYTES), SOURCE_FILE)
    for kind in SOURCES:
        if document["kind"] == kind.KIND:
            return kind("", document["place"], tag=document["tag"], mixture=document.get("mixture", ""))
    return None  # A newer meshd version used a source type that this one does not know.


def source_of(folder: Path, manifest: Manifest) -> Source:
    """Return the source from which the model in ``folder`` can be read again. Raises ModelRefused if it is unknown."""
    name = manifest.spec.name
    if source := remembered_source(folder):
        return replace(source, name=name, revision=manifest.revision)
    if HubSource.has_made(manifest):  # The model came from a peer, or an earlier version pulled it.
        quantised = manifest.spec.dtype in GGUF
        return replace(recognise(name, quantised=quantised), revision=manifest.revision)
    raise ModelRefused(f"it was made of {manifest.source.partition(':')[2]}, whose place is not known here")
