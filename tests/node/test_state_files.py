"""The files of the state folder that grow: the log, and the conversations."""

import os
import sys

import pytest

from meshd.chain.prefix_cache import disk
from meshd.cli import run
from meshd.node import log_file
from meshd.node.leaving import forget_room
from meshd.system.state_folder import LOG_FILE


@pytest.mark.parametrize("in_the_background", [False, True])
def test_the_log_rotates_while_the_node_runs(tmp_path, monkeypatch, in_the_background):
    monkeypatch.setattr(log_file, "LOG_BYTES", 100)
    with (tmp_path / (LOG_FILE if in_the_background else "terminal")).open("a") as output:
        monkeypatch.setattr(sys, "stderr", output)
        copy = log_file.LogCopy(tmp_path)
        for number in range(100):
            print(f"line {number}", file=output, flush=True)
            copy.write(f"line {number}")
    lines = ((tmp_path / f"{LOG_FILE}.1").read_text() + (tmp_path / LOG_FILE).read_text()).splitlines()
    assert 10 < len(lines) < 30
    assert lines == [f"line {number}" for number in range(100 - len(lines), 100)]


@pytest.mark.parametrize(
    "erase",
    [
        lambda state: disk.scan(state / disk.FOLDER),
        lambda state: run(["cache", "--clear", "--state-dir", str(state)]),
        lambda state: forget_room(state, state / "mesh.key"),
    ],
    ids=["start", "clear", "leave"],
)
def test_only_conversations_go_from_a_cache_that_is_a_link(tmp_path, erase):
    other_disk = tmp_path / "other"
    (other_disk / "photos").mkdir(parents=True)
    (tmp_path / disk.FOLDER).symlink_to(other_disk)
    for name in ("notes", "wing.span", "photos/a"):
        (other_disk / name).write_text("mine")
    (other_disk / f"{'1' * 24}.span").symlink_to(other_disk / "notes")
    mine = set(other_disk.rglob("*"))
    (other_disk / f"{'0' * 24}.span").write_text("torn")
    os.close(os.open(other_disk / ("2" * 24), os.O_CREAT, 0o600))
    erase(tmp_path)
    assert set(other_disk.rglob("*")) == mine
