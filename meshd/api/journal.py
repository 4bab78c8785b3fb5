"""The failover journal of a forwarded stream, which lets another entry node resume the stream.

The entry node records the pipeline's events, and sends these records ("notes") with the response parts that they
produced. The forwarding node stores them without parsing them. After a failure, the next entry node replays them
through the same handler, which restores the detokenizer, stop string and tool parser state, and drops the parts that
the client already has. The recorded tokens become ``forced`` ids, so no token is sampled twice.

Invariant: the records that were sent cover every part that was sent. A checksum verifies that the dropped parts match
what the client received.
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

# This is the size limit of one stream's failover journal. It fits about 100,000 tokens, or 20,000 with 20 top logprobs
# each.
MAX_JOURNAL_BYTES: Final = 8 << 20
# The journals of all streams that a node forwards share this much memory.
JOURNAL_BUDGET_BYTES: Final = 4 * MAX_JOURNAL_BYTES

_Generate = Callable[[GenerationRequest], AbstractAsyncContextManager[Events]]


class AnswerOrigin(Struct, frozen=True, array_like=True):
    """A response's random seed and creation time, which a replay must reuse. ``created`` is a Unix time."""

    seed: Annotated[int, Meta(ge=0)]
    created: Count


class _Note(Struct, frozen=True, omit_defaults=True):
    """One journal record: either a response's seed and creation time, or one of its events."""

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

    Route reports are skipped, because their node names and timings differ between entry nodes.
    """
    return before if b'"route":[' in part else zlib.crc32(part, before)


class JournalKeeper:
    """Stores a stream's journal on the forwarding node while the response is relayed to the client.

    The records count against ``memory``. If they do not fit, the stream continues without a journal, and ``gap``
    explains why it cannot be resumed.
    """

    def __init__(self, memory: Share) -> None:
        self.parts = 0
        self.gap = ""
        self._memory = memory
        self._checksum = 0
        self._notes: list[bytes] = []

    def add(self, part: bytes, notes: bytes | None) -> None:
        """Record a response part that is sent to the client, with its journal records.

        ``notes`` is None if the entry node's version does not support journals.
        """
        self.parts += 1
        self._checksum = _checksum(self._checksum, part)
        if notes is None:
            self._give_up("that node's version keeps no journal")
        elif self._memory.taken + len(notes) > MAX_JOURNAL_BYTES:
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
    """The recorded events of one generation. A request has one generation per choice."""

    origin: AnswerOrigin
    events: deque[Event] = field(default_factory=deque)


class Recorder:
    """Records the events of a forwarded request for failover, on the node that runs the request.

    If the request resumes an interrupted response, the events in ``journal`` are replayed first. Raises BadFrame for a
    malformed journal.
    """

    def __init__(self, journal: Journal) -> None:
        self._past = _answers_untrusted(journal)
        self._new: list[_Note] = []
        self.sessions: set[SessionId] = set()  # This set holds the request's sessions that ran on this node.
        self._parts_left, self._wanted, self._checksum = journal.parts, journal.checksum, 0

    @asynccontextmanager
    async def generate(
        self, generate: _Generate, request: GenerationRequest, origin: AnswerOrigin
    ) -> AsyncIterator[tuple[Events, AnswerOrigin]]:
        """Replay the recorded events of the request's next generation, then generate and record the rest.

        A resumed generation keeps its original seed and creation time.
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
            # Generation had finished, and only its final report was lost.
            if ids and rest.over and not isinstance(past.events[-1], Finished):
                past.events.append(cast(Started, past.events[0]).report(_reason(rest), drawn[0].cached_tokens))
            if not (past.events and isinstance(past.events[-1], Finished)):
                live = await stack.enter_async_context(generate(rest))
                if isinstance(started := await anext(live, None), Started):
                    self.sessions.add(started.session)
                    if not past.events:  # A resumed generation reuses its recorded start event instead.
                        past.events.append(started)
                        self._new.append(_Note(started=started))
            yield _Replay(past.events, live, self._new, cached), past.origin

    def repeats(self, part: bytes) -> bool:
        """Return whether the client already has this part. Raises NotReady if the replay differs from the original."""
        if not self._parts_left:
            return False
        self._parts_left -= 1
        self._checksum = _checksum(self._checksum, part)
        if not self._parts_left:
            self.check_replayed()
        return True

    def check_replayed(self) -> None:
        """Raise NotReady unless the replay reproduced exactly the output that the client has already received."""
        if self._parts_left or self._checksum != self._wanted:
            raise NotReady("the next node formats the response differently, so it cannot continue it")

    def take_notes(self) -> bytes:
        """Serialise and return the journal records that were added since the last call."""
        notes = pack(self._new) if self._new else b""
        self._new.clear()
        return notes


def finished_events(request: GenerationRequest) -> Events:
    """Return the events for a request that has nothing left to generate.

    That happens when it continues from earlier (``forced``) tokens that already form a complete response.
    """
    started = Started(SessionId(uuid.uuid4().hex))
    return _Replay(deque([started, started.report(_reason(request))]), None, [], None)


def _reason(over: GenerationRequest) -> str:
    return "stop" if over.forced[-1] in over.eos_ids else "length"


class _Replay:
    """Yields recorded `Events`, and then new events from ``live``, which are also appended to ``notes``.

    ``cached`` is the original cached token count of a resumed response. It overrides the count from ``live``, which
    would include tokens computed before the failover.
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
    if sum(map(len, journal.notes)) > MAX_JOURNAL_BYTES:
        raise BadFrame(f"a journal exceeds {MAX_JOURNAL_BYTES} bytes")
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
