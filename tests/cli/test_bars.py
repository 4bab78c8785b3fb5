"""What waiting for a model shows."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from meshd.cli.shared.common import bars, lines
from meshd.errors import UsageError


def test_a_refusal_stays_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    """The command line prints it; nothing of the bars may stand before."""
    with pytest.raises(UsageError), bars():
        raise UsageError("no such file")
    assert capsys.readouterr().err == ""


def test_progress_is_shown_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    with bars() as progress:
        progress("copy", 5, 10)
        progress("check", 10, 10)
    written = capsys.readouterr()
    assert written.out == ""
    assert "copy" in written.err
    assert "check" in written.err


def test_a_pipe_gets_a_line_now_and_then() -> None:
    now = 0.0
    written: list[str] = []
    progress = lines(lambda line: written.append(line.text), lambda: now)
    progress("qspec", 0, 0)
    for layer in range(1, 31):
        now += 1.0
        progress("qspec", layer << 20, 30 << 20)
    progress("qspec", 30 << 20, 30 << 20)
    assert written == [
        "trial run",
        *(f"trial run {100 * layer // 30} % of 30 MB" for layer in (5, 10, 15, 20, 25, 30)),
    ]


def test_a_stage_without_a_total_is_named_once():
    written, times = [], iter([0.0, 6.0, 12.0])
    progress = lines(lambda line: written.append(line.text), lambda: next(times))
    for _ in range(3):
        progress("starting", 0, 0)
    assert written == ["starting"]


def test_a_download_after_that_of_another_pull_is_shown_too():
    written = []
    times = iter([0.0, 6.0])
    progress = lines(lambda line: written.append(line.text), lambda: next(times))
    progress("download", 8 << 20, 8 << 20)
    progress("download", 1 << 20, 4 << 20)
    assert written == ["download 100 % of 8 MB", "download 25 % of 4 MB"]


def test_a_terminal_gets_no_figures_for_a_stage_without_a_total(monkeypatch):
    screen = io.StringIO()
    monkeypatch.setattr("meshd.cli.shared.common.notes", Console(file=screen, force_terminal=True, width=100))
    with bars() as progress:
        progress("waiting", 0, 0)
    assert "waiting for another pull" in screen.getvalue()
    assert "bytes" not in screen.getvalue()


def test_a_line_tells_the_time_until_the_first_answer():
    written = []
    left_s = {"copy": 185.0, "trial run": None, "loading": 3.0}
    progress = lines(lambda line: written.append(line.text), of_bytes=False, time_left=lambda at: left_s[at.name])
    for stage in ("copy", "qspec", "loading"):
        progress(stage, 1, 4)
    assert written == ["copy 25 %, ready in about 3 min", "trial run 25 %", "loading 25 %"]
