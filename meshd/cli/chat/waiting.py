"""Prints on stderr why a streamed response is delayed."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from typing import Final

import typer

from meshd.cli.shared.common import LINE_EVERY_S
from meshd.cli.shared.load_wait import awaited
from meshd.cli.shared.reports import first_hive, hive_of, listed_in, status_of
from meshd.client import Client, Piece
from meshd.errors import MeshdError
from meshd.models.names import find_model
from meshd.status.prompts import describe_prefill_progress

STALL_NOTICE_DELAY_S: Final = 2.0
_POLL_S: Final = 0.5


def explained(answer: Generator[Piece, None, None], what_lacks: Callable[[], str]) -> Generator[Piece, None, None]:
    """Yield the chunks of a streamed response, and print the reason on stderr whenever the stream stalls.

    `what_lacks` returns the reason for the delay, or "" if none is known.
    """
    notes = _StallReporter(what_lacks)
    threading.Thread(target=notes.run, daemon=True).start()
    with closing(notes), closing(answer) as pieces:
        for piece in pieces:
            notes.heard(piece)
            yield piece


def lacking(client: Client, model: str | None) -> str:
    """Return why a request for `model` must wait, or "" if no reason is known. The default is the node's first model."""
    with suppress(MeshdError):
        first = first_hive(client)
        listed = listed_in(client) or {}
        offered = [first.model or "", *(other.model for other in first.others)]
        name = find_model(model, [*listed, *offered]) if model else first.model
        if name:
            return awaited(name, listed.get(name), hive_of(client, name)) or _reading(client, name)
    return ""


def _reading(client: Client, model: str) -> str:
    """Describe the node's newest prefill for a model; "" if there is none."""
    rows = [row for row in status_of(client).reading if row.model == model and row.read]
    return f"processing a prompt, {describe_prefill_progress(rows[-1])}" if rows else ""


class _StallReporter:
    """Prints why a response is stalled: once when the wait begins, then every few seconds if the reason changes."""

    def __init__(self, what_lacks: Callable[[], str]) -> None:
        self._what_lacks = what_lacks
        self._due = time.monotonic() + STALL_NOTICE_DELAY_S
        self._last_note = ""
        self._in_line = False  # This is true while the printed response ends in the middle of a line.
        self._closed = threading.Event()
        self._printing = threading.Lock()

    def heard(self, piece: Piece) -> None:
        with self._printing:
            self._due = time.monotonic() + STALL_NOTICE_DELAY_S
            self._last_note = ""
            if piece.text:
                self._in_line = not piece.text.endswith("\n")

    def close(self) -> None:
        with self._printing:
            self._closed.set()

    def run(self) -> None:
        while not self._closed.wait(_POLL_S):
            if time.monotonic() >= self._due:
                self._say(self._due)

    def _say(self, due: float) -> None:
        try:
            text = self._what_lacks()
        except RuntimeError:
            if not self._closed.is_set():  # The error is expected if the command has already closed its HTTP client.
                raise
            return
        with self._printing:
            if self._closed.is_set() or self._due != due:
                return
            self._due = time.monotonic() + (LINE_EVERY_S if text else STALL_NOTICE_DELAY_S)
            if text and text != self._last_note:
                typer.echo(("\n" if self._in_line else "") + f"[waiting: {text}]", err=True)
                self._last_note = text
                self._in_line = False
