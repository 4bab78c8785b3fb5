"""Fetching a model in a process of its own, and what is made of its failure."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import trio

from meshd.config import Config
from meshd.errors import LocalError, ModelRefused
from meshd.hosting import model
from meshd.vocabulary import LayerRange


def test_a_process_that_cannot_be_started_is_no_end_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(LocalError, match="meshd pull m cannot be started: No such file"):
        trio.run(model.fetch, "m", Config(state_dir=tmp_path), lambda _line: None)


def test_what_is_fetched_for_a_dtype_is_the_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python, told = tmp_path / "python", tmp_path / "told"
    python.write_text(f'#!/bin/sh\necho "$5 ${{11}} ${{12}}" > {told}\n')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    trio.run(model.fetch, "m@int8", Config(state_dir=tmp_path), lambda _line: None, LayerRange(2, 4))
    assert told.read_text() == "m --layers 2..4\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind"),
    [("nothing-like-it", ModelRefused), ("./no/such/folder", ModelRefused), ("smollm2-135m", LocalError)],
)
def test_a_name_without_a_source_is_told_from_a_source_that_is_away(
    tmp_path: Path, name: str, kind: type[LocalError]
) -> None:
    """The real `meshd pull`; the store cannot be made below a file, which has nothing to do with the model."""
    state = tmp_path / "state"
    state.mkdir()
    if kind is LocalError:
        (state / "models").write_text("")
    with pytest.raises(LocalError) as caught:
        trio.run(model.fetch, name, Config(state_dir=state), lambda _line: None)
    assert type(caught.value) is kind
