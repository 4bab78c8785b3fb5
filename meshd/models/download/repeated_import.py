"""Recognises a local GGUF that is already imported, so that pulling it again does not copy it again.

A pull is how users ask for an update, so this test is stricter than `Source.fingerprint`. It also covers each file's
change time and link target, the header, the projectors and draft heads beside it, and meshd's version.
These functions block.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshd import __version__
from meshd.errors import ModelRefused
from meshd.models.download.draft_head_sources import is_draft_head
from meshd.models.download.huggingface.hub_choice import is_projector
from meshd.models.source_watch import version_of
from meshd.models.sources.gguf_file import GgufFileSource
from meshd.models.sources.source import PullContext, Source
from meshd.models.sources.table import remembered_source
from meshd.models.storage.checksums import new_checksum
from meshd.models.storage.store import StoredModel

# The receipt covers this much of the file's start, which holds the header. Metadata editors write through a memory map,
# and on Windows that need not change any timestamp.
_HEADER_BYTES: Final = 32 << 20


def imported_copy(source: Source, context: PullContext) -> StoredModel | None:
    """Return the stored model that importing ``source`` would produce again, if any. Its files are not verified."""
    receipt = _receipt(source, context)
    if receipt is None or not receipt.is_file() or (held := context.store.find(source.name)) is None:
        return None
    has_overrides = held.manifest.origin is not None and bool(held.manifest.origin.own)
    is_same_import = receipt.read_bytes() == held.spec.digest.encode() and _was_last_imported_from(held, source)
    return held if is_same_import and not has_overrides else None


def _was_last_imported_from(model: StoredModel, source: Source) -> bool:
    """Return False if the same weights have since come from elsewhere, perhaps with another projector or draft head."""
    try:
        last = remembered_source(model.path)
    except (ModelRefused, OSError, KeyError):  # The import rewrites a damaged record.
        return False
    return last is not None and last.place == source.place


def import_with_receipt(source: Source, context: PullContext, run_import: Callable[[], StoredModel]) -> StoredModel:
    """Return the result of ``run_import``, and remember it for `imported_copy` unless the source changed meanwhile."""
    receipt = _receipt(source, context)
    model = run_import()
    if receipt is not None and receipt == _receipt(source, context):
        with suppress(OSError):  # Without the receipt, the next pull merely copies the file again.
            receipt.write_bytes(model.spec.digest.encode())
    return model


def _receipt(source: Source, context: PullContext) -> Path | None:
    """Return the path of the receipt for the current version of a local GGUF, or None for any other source."""
    if not isinstance(source, GgufFileSource):
        return None
    try:
        parts = list(source.local_files())
        with parts[0].open("rb") as file:
            header = new_checksum(file.read(_HEADER_BYTES)).hexdigest()
    except (ModelRefused, OSError):  # The import reports what is wrong with the files.
        return None
    beside = sorted(source.files_beside(context).names())
    sidecars = [Path(source.place).with_name(name) for name in beside if is_projector(name) or is_draft_head(name)]
    versions = map(version_of, [*parts, *sidecars])
    inputs = [__version__, source.place, source.quantised, context.allow_zeros, header, *versions]
    return context.store.receipt(ascii(inputs))
