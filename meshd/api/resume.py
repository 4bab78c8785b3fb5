"""Resumes a forwarded request on the forwarding node itself, after all other nodes that could serve it have failed."""

from __future__ import annotations

from meshd.api.http.message import Headers, Writer
from meshd.api.http.sse import is_comment
from meshd.api.journal import Journal, Recorder
from meshd.errors import NotReady


class EntriesLost(NotReady):
    """Raised when no other node could finish a forwarded request.

    ``journal`` records the part of the response that the client has already received.
    """

    def __init__(self, message: str, journal: Journal) -> None:
        super().__init__(message)
        self.journal = journal


class ResumedWriter:
    """A `Writer` that skips the status line and the parts of a stream that the client already has."""

    def __init__(self, writer: Writer, journal: Journal) -> None:
        self.recorder = Recorder(journal)
        self._writer = writer
        self._started = False

    @property
    def started(self) -> bool:
        return self._started

    async def start(self, status: int, headers: Headers) -> None:
        self._started = True
        if not self._writer.started:
            await self._writer.start(status, headers)

    async def send(self, data: bytes) -> None:
        self.recorder.take_notes()  # Discard the journal records, because there will be no further failover.
        if is_comment(data) or not self.recorder.repeats(data):
            await self._writer.send(data)
