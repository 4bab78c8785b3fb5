"""Remembers the names that users typed for stored models, so that the same names are displayed.

These are short names, and names with the Hub's host, which only the Ollama API shows. A model is stored and served
under its Hub name, which every meshd version understands. The typed name is only a label, so a lost or unwritable file
has no other effect. All calls block.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from meshd import system
from meshd.errors import StateError
from meshd.models.catalog import is_short_name
from meshd.models.files import temporary_path_for
from meshd.models.names import find_model, with_host, without_host
from meshd.models.storage.store_folder import StoreFolder
from meshd.vocabulary import is_model_name, stored_name

log = logging.getLogger(__name__)

_FILE: Final = "typed-names.json"
# Longer typed names are ignored, because they would not fit in the report that a node sends about its models.
_NAME_CHARS: Final = 200


def read_typed(store: Path) -> dict[str, str]:
    """Return a mapping from each stored model name to the name that the user typed for it.

    A name maps to itself if the user typed the full name after previously using a short name.
    """
    try:
        found = msgspec.json.decode((store / _FILE).read_bytes(), type=dict[str, str])
    except (OSError, msgspec.DecodeError, UnicodeError):
        return {}
    return {name: typed for name, typed in found.items() if is_model_name(name) and _is_name(typed)}


def note_typed(store: Path, name: str, given: str, state: Path | None = None) -> None:
    """Remember that the user typed ``given`` for the model ``name``. ``state`` is passed to `StoreFolder`."""
    name, before = stored_name(name), read_typed(store)
    typed = to_remember(name, given, before)
    if before.get(name, name) == typed:
        return
    draft = temporary_path_for(store / _FILE)
    try:
        StoreFolder(store, state).make()
        draft.write_text(json.dumps({**before, name: typed}, indent=1), encoding="utf-8")
        system.replace(draft, store / _FILE)
    except (OSError, StateError) as error:
        log.warning("%s will not be shown as %s: %s", name, typed, error)


def is_remembered(given: str) -> bool:
    """Return whether a typed name should be saved, which applies to short names and names with the Hub's host."""
    return is_short_name(without_host(given)) or bool(with_host(given))


def to_remember(name: str, given: str, before: Mapping[str, str]) -> str:
    """Return the display name to save for the model ``name`` after a user typed ``given``.

    If the user once typed the name with a host prefix such as ``hf.co/``, typing it without the prefix does not remove
    it.
    """
    short = label(name, given)
    if short != name:
        return short
    return _hub_label(name, given, [name]) or _hub_label(name, before.get(name, ""), [name]) or name


def label(name: str, given: str) -> str:
    """Return ``given`` if it is a short name for the model ``name``, or else ``name``. The ``@dtype`` of ``name`` is kept."""
    (base, at, dtype), typed = name.partition("@"), stored_name(without_host(given))
    means_it = is_short_name(typed) and is_model_name(typed) and find_model(typed, [base]) is not None
    return f"{typed}{at}{dtype}" if means_it else name


def labels(names: Iterable[str], typed: Mapping[str, str]) -> dict[str, str]:
    """Return the display name for each of ``names``. A typed name is used only if it resolves to the same model."""
    known = list(names)
    shown = {name: label(name, typed.get(stored_name(name), name)) for name in known}
    return {name: each if each == name or find_model(each, known) == name else name for name, each in shown.items()}


def hub_labels(names: Iterable[str], typed: Mapping[str, str]) -> dict[str, str]:
    """Return the display names that were typed with the Hub's host and still resolve to the same model."""
    known = list(names)
    return {name: shown for name in known if (shown := _hub_label(name, typed.get(name, ""), known))}


def _hub_label(name: str, given: str, known: Iterable[str]) -> str:
    spelled = with_host(given)
    return spelled if _is_name(spelled) and find_model(spelled, known) == name else ""


def _is_name(typed: str) -> bool:
    return len(typed) <= _NAME_CHARS and is_model_name(without_host(typed))
