"""Presets: the system prompt, example messages and parameters of a model name, as in a Modelfile.

Names that share weights have separate presets, so presets are in neither the digest nor the manifest. The store keeps
them all in one file. Nodes exchange their presets, and the latest record for a name and digest wins. All calls block.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

from meshd import system
from meshd.errors import StateError
from meshd.models.files import FileLock, disk_errors, temporary_path_for
from meshd.models.storage.store import ModelStore

MAX_PRESETS: Final = 256
MAX_CHARS: Final = 100_000  # This limits the combined length of a preset's system prompt and messages.
# A preset's timestamp and its sampling seed may not exceed this value.
_MAX_STAMP: Final = 1 << 62
# The presets are saved in this file in the store's root folder.
_FILE: Final = "presets.json"
_LOCK_WAIT_S: Final = 30.0

_Fraction = Annotated[float, Meta(ge=0, le=1)]
_Penalty = Annotated[float, Meta(ge=-2, le=2)]
_Stop = Annotated[str, Meta(min_length=1, max_length=256)]


class Parameters(Struct, frozen=True, omit_defaults=True):
    """Default sampling parameters for a model's requests. The names and limits are those of the chat completions API."""

    temperature: Annotated[float, Meta(ge=0, le=10)] | None = None
    top_p: _Fraction | None = None
    top_k: Annotated[int, Meta(ge=-1, le=1_000_000)] | None = None
    min_p: _Fraction | None = None
    presence_penalty: _Penalty | None = None
    frequency_penalty: _Penalty | None = None
    repetition_penalty: Annotated[float, Meta(ge=0.01, le=10)] | None = None
    seed: Annotated[int, Meta(ge=0, le=_MAX_STAMP)] | None = None
    max_tokens: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    stop: Annotated[list[_Stop], Meta(max_length=16)] | None = None
    repeat_last_n: Annotated[int, Meta(ge=-1, le=1_000_000)] | None = None


class Example(Struct, frozen=True):
    """An example chat message that is inserted at the start of every conversation."""

    role: Literal["system", "user", "assistant"]
    content: str = ""


class Preset(Struct, frozen=True, omit_defaults=True):
    """The default system prompt, example messages and parameters for a model. A request can override them."""

    system: str = ""
    messages: Annotated[tuple[Example, ...], Meta(max_length=1024)] = ()
    parameters: Parameters = Parameters()

    def __post_init__(self) -> None:
        if len(self.system) + sum(len(each.content) for each in self.messages) > MAX_CHARS:
            raise ValueError(f"its system prompt and messages have more than {MAX_CHARS:,} characters")


NO_PRESET: Final = Preset()


class PresetRecord(Struct, frozen=True):
    """A preset for the model name ``name``, valid while that name refers to the digest ``files``."""

    name: Annotated[str, Meta(max_length=200)]
    files: Annotated[str, Meta(max_length=32)]
    stamp: Annotated[int, Meta(ge=0, le=_MAX_STAMP)]
    preset: Preset


PresetRecords = Annotated[tuple[PresetRecord, ...], Meta(max_length=MAX_PRESETS)]


def latest(records: Iterable[PresetRecord]) -> tuple[PresetRecord, ...]:
    """Return the newest record for each name and digest, sorted from oldest to newest."""
    ordered = sorted(records, key=lambda record: (record.stamp, record.name, record.files))
    last = {(record.name, record.files): record for record in ordered}
    return tuple(sorted(last.values(), key=ordered.index))[-MAX_PRESETS:]


def preset_in(records: Iterable[PresetRecord], name: str, files: str) -> Preset:
    """Return the latest preset for this name and digest; an empty one if there is none."""
    own = latest(record for record in records if (record.name, record.files) == (name, files))
    return own[0].preset if own else NO_PRESET


def read_presets(store: ModelStore) -> tuple[PresetRecord, ...]:
    """Return the preset records for the models in a store. Raises StateError."""
    path = store.root / _FILE
    try:
        records = msgspec.json.decode(path.read_bytes(), type=tuple[PresetRecord, ...])
    except (FileNotFoundError, NotADirectoryError):
        return ()
    except (OSError, ValueError) as error:
        raise StateError(f"{path} cannot be read ({error}): pull the models of Ollama again") from None
    stored = set(store.digests().values())
    return latest(record for record in records if record.files in stored)


def has_presets(store: ModelStore, files: str) -> bool:
    """Return whether any name of the model with the digest ``files`` has a preset."""
    return any(record.files == files and record.preset != NO_PRESET for record in _readable(store))


def set_preset(store: ModelStore, name: str, files: str, preset: Preset) -> bool:
    """Set the preset for a stored model name, and return whether it changed. Raises StateError or StoreFull."""
    records = _readable(store)
    if preset_in(records, name, files) == preset:
        return False
    seen = max((record.stamp for record in records), default=0)
    stamp = min(max(seen + 1, time.time_ns() // 1000), _MAX_STAMP)
    save_presets(store, [PresetRecord(name, files, stamp, preset)])
    return True


def stored_preset(store: ModelStore, name: str, files: str) -> Preset:
    """Return the preset of a stored model name; an empty one if there is none."""
    return preset_in(_readable(store), name, files)


def save_presets(store: ModelStore, records: Iterable[PresetRecord]) -> None:
    """Save preset records in the store, and drop the records of deleted models. Raises StateError or StoreFull."""
    store.folder.make()
    draft = temporary_path_for(store.root / _FILE)
    with disk_errors(store.root), FileLock(store.root / "presets.lock").held(_LOCK_WAIT_S):
        try:
            draft.write_bytes(msgspec.json.encode(latest([*_readable(store), *records])))
            system.flush(draft)
            system.replace(draft, store.root / _FILE)
        finally:
            draft.unlink(missing_ok=True)


def _readable(store: ModelStore) -> tuple[PresetRecord, ...]:
    """Return the store's preset records, or none if their file is corrupt.

    A corrupt file is later rewritten from peers' records or by a pull.
    """
    try:
        return read_presets(store)
    except StateError:
        return ()
