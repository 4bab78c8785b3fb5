"""A worker that goes to sleep after meshd's files were replaced."""

import os
from unittest.mock import MagicMock, Mock

import pytest

from meshd.inference.worker import sleep


@pytest.mark.parametrize("is_replaced", [False, True])
def test_it_executes_only_the_code_that_it_started_with(tmp_path, monkeypatch, is_replaced):
    monkeypatch.setattr(os, "execve", Mock())
    monkeypatch.setattr(sleep, "pickle", Mock())
    monkeypatch.setattr(sleep, "_LOADED_FILES", {sleep.__file__: sleep._LOADED_FILES[sleep.__file__] - is_replaced})
    sleep.Sleeper._restart(Mock(config=Mock(state_folder=tmp_path), kept=Mock(file=None)), MagicMock(), Mock(copies={}))
    assert os.execve.called is not is_replaced


def test_the_state_of_another_version_is_rejected_with_advice(tmp_path, monkeypatch):
    state = tmp_path / "state"
    state.write_bytes(b"cmeshd.inference.worker.sleep\nRemovedClass\n.")
    monkeypatch.setenv(sleep._STATE_FD_VARIABLE, str(os.open(state, os.O_RDONLY)))
    with pytest.raises(SystemExit, match="meshd restart"):
        sleep.Sleeper.handed_over()
