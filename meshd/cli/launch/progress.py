"""Shows prefill progress while an agent runs: on stderr, or in the window title if the agent has a terminal UI."""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Final

import typer
from msgspec import UNSET

from meshd.cli.shared.common import notes, warn
from meshd.cli.shared.reports import status_of
from meshd.client import Client
from meshd.errors import MeshdError
from meshd.status.documents import StatusDocument
from meshd.status.prompts import describe_finished_prefill, describe_prefill_progress
from meshd.system.terminal import printable, unfiltered

_POLL_S: Final = 1.0
_LINE_EVERY_S: Final = 15.0
# When the agent exits, prefill statistics are printed for its first prompt and this many of its last prompts.
_LAST_PROMPTS: Final = 4
_SAVE_TITLE: Final = "\x1b[22;0t"
_RESTORE_TITLE: Final = "\x1b[23;0t"


def note(text: str) -> None:
    """Print a line on stderr, with a prefix that distinguishes it from the agent's output."""
    typer.echo(f"meshd: {text}", err=True)


class ProgressLines:
    """Prints prefill progress periodically, and each prompt's result as soon as it finishes."""

    def __init__(self) -> None:
        self._shown = ""
        self._due = 0.0

    def progress(self, text: str) -> None:
        if text and text != self._shown and time.monotonic() >= self._due:
            note(text)
            self._shown = text
            self._due = time.monotonic() + _LINE_EVERY_S

    def result(self, text: str) -> None:
        note(text)

    def close(self) -> None:
        pass


class ProgressTitle:
    """Keeps progress in the terminal's title. At the end it prints the results of the first and the last prompts."""

    def __init__(self) -> None:
        self._shown = ""
        self._results = 0
        self._first: list[str] = []
        self._last: deque[str] = deque(maxlen=_LAST_PROMPTS)
        self._idle = "ready"
        note("this window's title shows the progress of prompt processing, and so does `meshd status`")
        _control(_SAVE_TITLE)

    def progress(self, text: str) -> None:
        title = f"meshd: {text or self._idle}"
        if title != self._shown:
            notes.set_window_title(printable(title))
            self._shown = title

    def result(self, text: str) -> None:
        self._idle = text
        self._results += 1
        (self._last if self._first else self._first).append(f"prompt {self._results}: {text}")

    def close(self) -> None:
        notes.set_window_title("")  # Clear the title first, because some terminals cannot restore the saved one.
        _control(_RESTORE_TITLE)
        for line in (*self._first, *self._last):
            note(line)


def _control(sequence: str) -> None:
    if not (notes.legacy_windows or notes.is_dumb_terminal):
        print(sequence, end="", file=unfiltered(sys.stderr), flush=True)


class _Watcher:
    """Polls a node's status to display one model's prefill progress, and to detect whether the agent sends requests."""

    def __init__(
        self, client: Client, agent: str, model: str, before: StatusDocument, display: ProgressLines | ProgressTitle
    ) -> None:
        self._client = client
        self._agent = agent
        self._model = model
        self._display = display
        self._known = {row.request for row in before.last_read}
        self._requests = self._requests_in(before)
        self._has_asked = False
        self._is_current = False

    @property
    def nothing_arrived(self) -> bool:
        """Whether the node is known to have had no request from the agent."""
        return self._is_current and self._requests is not None and not self._has_asked

    def run(self, ended: threading.Event) -> None:
        while not ended.wait(_POLL_S):
            self._poll()
        self._poll()

    def _poll(self) -> None:
        try:
            status = status_of(self._client)
        except MeshdError as error:
            self._is_current = False
            self._display.progress(error.message)
            return
        requests = self._requests_in(status)
        # The count can decrease, because a node restart resets it to 0.
        self._has_asked |= bool(requests) and requests != self._requests
        self._requests = requests
        self._is_current = True
        for row in status.last_read:
            if row.model == self._model and row.request not in self._known:
                self._display.result(f"processed {describe_finished_prefill(row)}")
        self._known = {row.request for row in status.last_read}
        reading = [
            f"processing {describe_prefill_progress(each)}" for each in status.reading if each.model == self._model
        ]
        self._display.progress("; ".join(reading))

    def _requests_in(self, status: StatusDocument) -> int | None:
        return None if status.agent_requests is UNSET else status.agent_requests.get(self._agent, 0)


@contextmanager
def showing_progress(
    client: Client, agent: str, model: str, before: StatusDocument, *, in_title: bool
) -> Iterator[None]:
    """Show prefill progress for prompts newer than `before`, and warn on exit if the agent sent no request.

    The client's timeout limits how long exiting the context can take.
    """
    display: ProgressLines | ProgressTitle = ProgressTitle() if in_title else ProgressLines()
    ended = threading.Event()
    watcher = _Watcher(client, agent, model, before, display)
    thread = threading.Thread(target=watcher.run, args=(ended,), daemon=True)
    with closing(display):
        thread.start()
        try:
            yield
        finally:
            ended.set()
            with suppress(KeyboardInterrupt):  # The user may press Ctrl-C again after the agent has exited.
                thread.join()
    if watcher.nothing_arrived:
        warn(
            f"no request of {agent} has arrived in this room. If you got responses, they "
            "came from another model provider: check the agent's own settings"
        )
