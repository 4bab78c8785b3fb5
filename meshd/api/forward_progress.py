"""Reports a forwarded request's prefill progress to the forwarding node, which shows it in its status."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Annotated, Final

import trio
from msgspec import Meta

from meshd.errors import BadFrame
from meshd.hosting.prompts.board import MAX_FINISHED_PREFILLS, PromptBoard
from meshd.links.codec import Packed
from meshd.links.interface import Message, Stream
from meshd.status.documents import ReadingRow, ReadPrompt

REPORT_INTERVAL_S: Final = 1.0
_MAX_MESSAGE_BYTES: Final = 16 << 10


class PrefillUpdate(Packed, frozen=True):
    """A request's running prefills, and those that have finished since the last such message."""

    KIND = "prompts"

    reading: Annotated[tuple[ReadingRow, ...], Meta(max_length=MAX_FINISHED_PREFILLS)] = ()
    read: Annotated[tuple[ReadPrompt, ...], Meta(max_length=MAX_FINISHED_PREFILLS)] = ()


class ProgressSender:
    """Sends prefill progress from the entry node. ``sessions`` grows as the request starts each generation."""

    def __init__(self, board: PromptBoard, sessions: Collection[str], stream: Stream) -> None:
        self._board = board
        self._sessions = sessions
        self._stream = stream
        self._reading: tuple[ReadingRow, ...] = ()
        self._reported: set[ReadPrompt] = set()

    async def run(self) -> None:
        """Send progress updates periodically until cancelled."""
        while True:
            await trio.sleep(REPORT_INTERVAL_S)
            self.send()

    def send(self) -> None:
        """Send any progress changes. Skip them if the stream's buffer is full, because the response has priority."""
        reading = tuple(row for row in self._board.reading() if row.request in self._sessions)[:MAX_FINISHED_PREFILLS]
        read = tuple(
            row for row in self._board.last_read if row.request in self._sessions and row not in self._reported
        )
        if (read or reading != self._reading) and self._stream.offer(PrefillUpdate(reading, read).message()):
            self._reading = reading
            self._reported.update(read)


class ProgressReceiver:
    """Shows an entry node's prefill progress on the forwarding node's `PromptBoard` until `close` is called."""

    def __init__(self, board: PromptBoard) -> None:
        self._board = board
        self._reading: Sequence[ReadingRow] = ()

    def take_untrusted(self, message: Message) -> None:
        """Apply a `PrefillUpdate` progress message. Raises BadFrame."""
        if len(message.body) > _MAX_MESSAGE_BYTES:
            raise BadFrame(f"the progress of a prompt exceeds {_MAX_MESSAGE_BYTES} bytes")
        news = PrefillUpdate.read_untrusted(message)
        self._reading = news.reading
        self._board.show(self._rows)
        self._board.last_read.extend(news.read)

    def close(self) -> None:
        self._board.hide(self._rows)

    def _rows(self) -> Sequence[ReadingRow]:
        return self._reading
