"""The daemon tidies its store before it does anything else, and serves also where it cannot."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

from meshd.errors import StateError
from meshd.models.storage.store import ModelStore
from tests.models.storage.leftovers import abandoned_folder
from tests.models.storage.stores import start


def test_what_crashed_pulls_left_is_gone_when_a_daemon_has_started(tmp_path: Path) -> None:
    store = ModelStore.under(tmp_path)
    left = abandoned_folder(store.root)
    assert start(store) == []
    assert not left.exists()


def test_a_store_that_cannot_be_tidied_stops_no_daemon() -> None:
    def sweep() -> None:
        raise StateError("the card is read-only")

    assert start(SimpleNamespace(sweep=sweep)) == ["warning left as it is: the card is read-only"]
