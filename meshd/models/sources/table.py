"""The table of source kinds, and how to find the source for a typed name or for a stored model.

Reads the disk, never the network. Errors: UsageError, with the nearest thing that would work; ModelRefused.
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
from meshd.models.quantize.mixtures import mixture_named
from meshd.models.sources.folder import FolderSource
from meshd.models.sources.gguf_file import GgufFileSource
from meshd.models.sources.hub import HubSource
from meshd.models.sources.paths import is_url
from meshd.models.sources.source import Source
from meshd.models.sources.suggestions import NAME_FORMS, suggestion
from meshd.models.storage.own_files import SOURCE_FILE

SOURCES: Final[tuple[type[Source], ...]] = (GgufFileSource, FolderSource, HubSource)
"""The kinds of source, in the order in which they are asked to recognise a name."""

_NO_MODELS: Final = ("datasets", "spaces", "collections", "papers", "blog", "docs")  # sections of the hub's site


def recognise(given: str, *, quantised: bool = False, known: Collection[str] = (), room_mb: float = math.inf) -> Source:
    """The source that ``given`` means. ``quantised``: a short name means its GGUF, unless it ends in ``@dtype`` or is itself
    among the ``known`` names, which are also suggested for a typo. ``room_mb``: see `suggestion`."""
    given = user_text.unquoted(given.strip())
    text = without_host(given)
    if not given or "\0" in text:
        raise UsageError(f"{given!r} is not a model to pull: {NAME_FORMS}")
    if text != given and "ollama." not in given.lower() and ("/" not in text or text.partition("/")[0] in _NO_MODELS):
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
    """The checkpoint that ``given`` means, as the source of a GGUF in that ``mixture``."""
    source = recognise(given, known=known)
    mixture = mixture_named(mixture)
    if source.is_gguf:
        raise UsageError(f"{given[:200]!r} is a GGUF already: --quantize takes a checkpoint of safetensors")
    name = source.name if source.local else source.place
    return replace(source, name=f"{name}:{mixture}", quantised=True, mixture=mixture)


def remember_source(folder: Path, source: Source) -> None:
    """Note in a folder that is not installed yet where its tensors can be read again."""
    said = {"kind": source.KIND, "place": source.place, "tag": source.tag, "mixture": source.mixture}
    (folder / SOURCE_FILE).write_text(json.dumps(said))


def remembered_source(folder: Path) -> Source | None:
    """Return the source that is recorded in a model's folder, without its name and revision.

    None if the model came from a neighbour.
    """
    if not (folder / SOURCE_FILE).is_file():
        return None
    said = parse_json_untrusted(read_capped(folder / SOURCE_FILE, JSON_CAP_BYTES), SOURCE_FILE)
    for kind in SOURCES:
        if said["kind"] == kind.KIND:
            return kind("", said["place"], tag=said["tag"], mixture=said.get("mixture", ""))
    return None  # a later version has pulled it


def source_of(folder: Path, manifest: Manifest) -> Source:
    """Where the tensors of the model in ``folder`` can be read again. Raises ModelRefused if that is not known."""
    name = manifest.spec.name
    if source := remembered_source(folder):
        return replace(source, name=name, revision=manifest.revision)
    if HubSource.has_made(manifest):  # it came from a neighbour, or an earlier version pulled it
        quantised = manifest.spec.dtype in GGUF
        return replace(recognise(name, quantised=quantised), revision=manifest.revision)
    raise ModelRefused(f"it was made of {manifest.source.partition(':')[2]}, whose place is not known here")
