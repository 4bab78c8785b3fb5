"""Runs the everyday commands with real nodes."""

import io
import json
import sys

import pytest

from meshd.cli import run
from meshd.cli.shared import background


@pytest.fixture
def meshd(tmp_path, monkeypatch, capsys):
    """Runs a command on the device ``one``, which holds eight layers, or with ``--state-dir two``."""
    monkeypatch.chdir(tmp_path)
    settings = {"STATE_DIR": "one", "HTTP": ":0", "MESH": ":0", "MDNS": "off", "CAPACITY_MB": "1000", "URL": ""}
    for name, value in settings.items():
        monkeypatch.setenv(f"MESHD_{name}", value)

    def meshd(*words, stdin=b"", status=0):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        ended = run(list(words))
        said = capsys.readouterr()
        assert ended == status, said.err
        return json.loads(said.out) if "--json" in words else said

    yield meshd
    for name in ("one", "two"):
        background.stop(tmp_path / name)
