"""The journal of a forwarded stream, from which another entry continues it.

The owning entry records the chain's events and sends these notes with the parts that they caused. The forwarding node keeps
them unread. The next entry replays them through the same handler, which brings its detokenizer, stop strings and tool parser to
the same state, and drops the parts that the client has. Its chain takes the recorded ids as ``forced``, so none is drawn twice.

Invariant: the notes that were sent cover every part that was sent. A checksum proves that the dropped parts are the client's.
"""

from __future__ import annotations

import uuid
import zlib
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Annotated, Final, cast

import trio
from msgspec import Meta, Struct, structs

from meshd.api.http.budget import Share
from meshd.chain.request import Event, Events, Finished, GenerationRequest, Started, Tokens
from meshd.errors import BadFrame, Busy, NotReady
from meshd.links.codec import Count, Packed, pack, unpack_untrusted
from meshd.vocabulary import SessionId

MAX_NOTES_BYTES: Final = 8 << 20  # about 100,000 tokens, or 20,000 with 20 alternatives each
ALL_NOTES_BYTES: Final = 4 * MAX_NOTES_BYTES  # of all streams that a node forwards

_Generate = Callable[[GenerationRequest], AbstractAsyncContextManager[Events]]


class AnswerOrigin(Struct, frozen=True, array_like=True):
    """An answer's random seed and creation time, which a replay must reuse. ``created`` is a Unix time."""

    seed: Annotated[int, Meta(ge=0)]
    created: Count


class _Note(Struct, frozen=True, omit_defaults=True):
    """One record of a journal: an answer's seed and creation time, or one of its events."""

    origin: AnswerOrigin | None = None
    started: Started | None = None
    tokens: Tokens | None = None
    finished: Finished | None = None


class Journal(Packed, frozen=True):
    """The recorded events of a forwarded stream, with the count and checksum of the parts sent to the client."""

    KIND = "journal"

    notes: tuple[bytes, ...] = ()
    parts: Count = 0
    checksum: Count = 0


def _checksum(before: int, part: bytes) -> int:
    """Add a part of the stream to a running checksum.

    Reports of the route do not count: each entry has its own names and timings for it.
    """
    return before if b'"route":[' in part else zlib.crc32(part, before)


class JournalKeeper:
    """Keeps the journal of a stream on the forwarding node, as its parts go to the client.

    The notes take their bytes from ``memory``.

    A stream whose notes find no space goes on without them. ``gap`` then says why no entry can continue it.
    """

    def __init__(self, memory: Share) -> None:
        self.parts = 0
        self.gap = ""
        self._memory = memory
        self._checksum = 0
        self._notes: list[bytes] = []

    def add(self, part: bytes, notes: bytes | None) -> None:
        """Record a part of the stream that goes to the client, with its journal notes.

        ``notes`` is None if its entry is of a version that records nothing.
        """
        self.parts += 1
        self._checksum = _checksum(self._checksum, part)
        if notes is None:
            self._give_up("that node's version keeps no journal")
        elif self._memory.taken + len(notes) > MAX_NOTES_BYTES:
            self._give_up("it is too long for a journal")
        elif notes and not self.gap:
            try:
                self._memory.grow(len(notes))
                self._notes.append(notes)
            except Busy:
                self._give_up("other streams had filled this node's memory for journals")

    def _give_up(self, why: str) -> None:
        self.gap = self.gap or why
        self._notes.clear()
        self._memory.release()

    def journal(self) -> Journal:
        return Journal(tuple(self._notes), self.parts, self._checksum)


@dataclass(slots=True)
class _Recorded:
    """One answer of the journal. A request has one for each of its choices."""

    origin: AnswerOrigin
    events: deque[Event] = field(default_factory=deque)


class Recorder:
    """Replays a journal on the entry that runs a forwarded request, then records the new events. Raises BadFrame."""

    def __init__(self, journal: Journal) -> None:
        self._past = _answers_untrusted(journal)
        self._new: list[_Note] = []
        self.sessions: set[SessionId] = set()  # of the answers that have run here
        self._parts_left, self._wanted, self._checksum = journal.parts, journal.checksum, 0

    @asynccontextmanager
    async def generate(
        self, generate: _Generate, request: GenerationRequest, origin: AnswerOrigin
    ) -> AsyncIterator[tuple[Events, AnswerOrigin]]:
        """Replay what the journal has of the request's next answer, then generate and record the rest.

        One that had begun keeps its own origin.
        """
        if self._past:
            past = self._past.popleft()
        else:
            past = _Recorded(origin)
            self._new.append(_Note(origin))
        drawn = [event for event in past.events if isinstance(event, Tokens)]
        ids = [choice.token for event in drawn for choice in event.choices]
        cached = drawn[0].cached_tokens if drawn else None
        sampling = structs.replace(request.sampling, seed=past.origin.seed)
        rest = replace(request, forced=(*request.forced, *ids), sampling=sampling)
        async with AsyncExitStack() as stack:
            live = None
            if ids and rest.over and not isinstance(past.events[-1], Finished):  # only the report was lost
                past.events.append(cast(Started, past.events[0]).report(_reason(rest), drawn[0].cached_tokens))
            if not (past.events and isinstance(past.events[-1], Finished)):
                live = await stack.enter_async_context(generate(rest))
                if isinstance(started := await anext(live, None), Started):
                    self.sessions.add(started.session)
                    if not past.events:  # else the recorded start stands for this one
                        past.events.append(started)
                        self._new.append(_Note(started=started))
            yield _Replay(past.events, live, self._new, cached), past.origin

    def repeats(self, part: bytes) -> bool:
        """Return True if the client has this part already. Raises NotReady if it has another in its place."""
        if not self._parts_left:
            return False
        self._parts_left -= 1
        self._checksum = _checksum(self._checksum, part)
        if not self._parts_left:
            self.check_replayed()
        return True

    def check_replayed(self) -> None:
        """Raise NotReady unless the replay gave exactly what the client has."""
        if self._parts_left or self._checksum != self._wanted:
            raise NotReady("the next node formats the response differently, so it cannot continue it")

    def take_notes(self) -> bytes:
        """Return what was recorded since the last call."""
        notes = pack(self._new) if self._new else b""
        self._new.clear()
        return notes


def finished_events(request: GenerationRequest) -> Events:
    """Return the events of a request whose forced ids are the whole answer."""
    started = Started(SessionId(uuid.uuid4().hex))
    return _Replay(deque([started, started.report(_reason(request))]), None, [], None)


def _reason(over: GenerationRequest) -> str:
    return "stop" if over.forced[-1] in over.eos_ids else "length"


class _Replay:
    """Yields an answer's recorded `Events`, then the new events of ``live``, which it appends to ``notes``.

    ``cached``: the cached tokens that the answer began with, if it had begun. ``live`` would count what the lost entry computed.
    """

    def __init__(self, past: deque[Event], live: Events | None, notes: list[_Note], cached: int | None) -> None:
        self._past, self._live, self._notes, self._cached = past, live, notes, cached

    def __aiter__(self) -> _Replay:
        return self

    async def __anext__(self) -> Event:
        if self._past:
            await trio.lowlevel.checkpoint()
            return self._past.popleft()
        if self._live is None:
            raise StopAsyncIteration
        event = await anext(self._live)
        if isinstance(event, Finished) and self._cached is not None:
            event = replace(event, cached_tokens=self._cached)
        if isinstance(event, Tokens):
            self._notes.append(_Note(tokens=event))
        elif isinstance(event, Finished):
            self._notes.append(_Note(finished=event))
        return event

    def stop(self) -> None:
        if self._live is not None:
            self._live.stop()


def _answers_untrusted(journal: Journal) -> deque[_Recorded]:
    if sum(map(len, journal.notes)) > MAX_NOTES_BYTES:
        raise BadFrame(f"a journal exceeds {MAX_NOTES_BYTES} bytes")
    answers = deque[_Recorded]()
    for notes in journal.notes:
        for note in unpack_untrusted(notes, list[_Note]):
            if note.origin is not None:
                answers.append(_Recorded(note.origin))
            elif answers and (event := (note.tokens or note.finished) if answers[-1].events else note.started):
                answers[-1].events.append(event)
            else:
                raise BadFrame("a journal has a note that belongs to no answer")
    return answers
