"""Checkpoints of recurrent state, and the llama.cpp sequence ids that they share with sessions.

A KV cache can be truncated at any position, but a recurrent state exists only for a session's latest position. A
checkpoint saves the state of an earlier position, so that the session can roll back to it or a new session can start
from it.

llama.cpp preallocates one recurrent state per sequence, and shared states are copy-on-write. A checkpoint is therefore
just an otherwise unused sequence without KV cells. It needs no extra memory, and is evicted when a session needs its
sequence.

Checkpoints are taken at the start of a pass, so recomputing from one repeats the same passes. They are thinned so that
the gaps grow with the distance from the end. Those near the end of the latest prompt are evicted last, because the next
turn diverges there if the chat template omits the model's reasoning. When sequences run short, a running session takes
them from the oldest other sessions.

Checkpoints at cache breakpoints (`inference/breakpoints.py`) are never thinned. When sequences run short, a session first
drops the breakpoints that closely follow another.

If updates cannot be deferred (`updates.py`), as on a GPU, a pass with draft tokens also gets a checkpoint, which is
kept until a later one is confirmed. Rejecting a draft token that had its own pass is then free. If a pass had several,
the accepted ones are recomputed (`DraftInputs`).

A sliding-window checkpoint needs no sequence: its KV entries are simply retained (`WindowCheckpoints`). The module is
single-threaded.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final, Protocol

import numpy as np

from meshd.errors import Busy
from meshd.inference.breakpoints import GENERATION_PROMPT_TOKENS, MAX_BREAKPOINTS
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS
from meshd.inference.worker.stage import Array

# A session keeps at most this many checkpoints, not counting those for draft tokens and cache breakpoints.
MAX_CHECKPOINTS: Final = 8
# Two cache breakpoints count as close if the gap between them is less than an eighth of the later one's position.
_CLOSE_BREAKPOINT_DIVISOR: Final = 8
# One chat turn is assumed to need this many llama.cpp sequence ids, for its recurrent state checkpoints and for the
# sessions that continue from it.
_SEQUENCES_PER_TURN: Final = 5
# A session is evicted to make space for a cache breakpoint only if more than this many sessions exist.
_MIN_KEPT_SESSIONS: Final = 3
# During decode, the recurrent state is checkpointed at most once in this many tokens, because each checkpoint makes
# llama.cpp rebuild its graph.
DECODE_CHECKPOINT_SPACING: Final = 16
_WINDOW_CHECKPOINTS: Final = 3  # A session keeps at most this many sliding-window checkpoints.


@dataclass(eq=False)
class StateCheckpoint:
    """A saved recurrent state that a session can roll back to.

    ``sequence`` holds the state before ``position``. If the checkpoint is near the end of a prompt, ``turn`` is that
    prompt's length, and otherwise 0. A ``brief`` checkpoint exists only to roll back the draft tokens after it. A
    ``marked`` one is at a cache breakpoint.
    """

    position: int
    turn: int
    brief: bool = False
    marked: bool = False
    sequence: int = 0


class _Session(Protocol):
    """A session with checkpoints.

    ``checkpoints`` is sorted by position, and sessions with a common prefix share its entries. ``first_draft_position`` is the
    position of the first draft token, if the latest pass had any. ``cached_at`` ranks the cached chats by age, and is 0
    for a running session.
    """

    cached_at: int
    checkpoints: list[StateCheckpoint]
    first_draft_position: int | None


def checkpoint_for(
    held: Sequence[StateCheckpoint], start: int, prompt_len: int, *, spacing: int = PASS_ROWS, guesses: bool = False
) -> StateCheckpoint | None:
    """Return the checkpoint to add to ``held`` before a pass that begins at ``start``, or None.

    A checkpoint is due at each prefill block, at the start of decode, after every ``spacing`` decoded tokens, and
    before a pass with draft tokens (``guesses``).
    """
    if not start:
        return None
    if start > prompt_len and start - max((each.position for each in held if not each.brief), default=0) < spacing:
        return StateCheckpoint(start, 0, brief=True) if guesses else None
    return StateCheckpoint(start, prompt_len if 0 <= prompt_len - start < PASS_ROWS + GENERATION_PROMPT_TOKENS else 0)


def still_needed(checkpoints: Sequence[StateCheckpoint], final: int) -> list[StateCheckpoint]:
    """Return the checkpoints that are still needed once the first ``final`` tokens are confirmed.

    Temporary checkpoints that only served to roll back those tokens are left out.
    """
    ahead = _for_rollback(checkpoints, final)
    return [each for each in checkpoints if not each.brief or each in ahead]


def _for_rollback(checkpoints: Sequence[StateCheckpoint], first: int | None) -> list[StateCheckpoint]:
    """Return the checkpoints needed for rollback if a draft token at or after position ``first`` is rejected."""
    if first is None:
        return []
    anchor = max((each.position for each in checkpoints if each.position <= first), default=0)
    return [each for each in checkpoints if each.position >= anchor]


@dataclass(slots=True)
class WindowCheckpoints:
    """The positions at which a session retains its sliding-window KV, so that later prompts can resume there.

    They are at the ends of the first and the latest prompts, where other conversations and the next turn tend to
    diverge. ``branch`` is the position at which this session diverged from a cached one that had no checkpoint there.

    Each checkpoint is at the start of the last pass before its target position, so recomputing from it repeats the same
    passes.
    """

    branch: int = 0
    # This maps each target position to the position of its checkpoint, oldest first.
    _positions: dict[int, int] = field(default_factory=dict)

    @property
    def positions(self) -> Iterable[int]:
        return self._positions.values()

    def before_pass(self, start: int, prompt_len: int) -> None:
        """Record ``start`` as the checkpoint for each target position that the session has not yet passed.

        The targets are the end of the prompt, and the position where the session diverged from a cached one.
        """
        self._positions |= {place: start for place in (self.branch, prompt_len) if 0 < start <= place}
        while len(self._positions) > _WINDOW_CHECKPOINTS:
            del self._positions[list(self._positions)[1]]

    def up_to(self, end: int) -> WindowCheckpoints:
        """Return a copy without the checkpoints after position ``end``."""
        return WindowCheckpoints(self.branch, {place: at for place, at in self._positions.items() if at <= end})


class DraftInputs:
    """The input rows of a session's recent speculative passes, saved for recomputation after a rejection."""

    def __init__(self) -> None:
        self._rows: dict[int, Array] = {}  # The rows are keyed by position.

    def add(self, start: int, rows: Array) -> None:
        self._rows = {at: row for at, row in self._rows.items() if start - PASS_ROWS <= at < start}
        self._rows.update(enumerate(rows.copy(), start))

    def up_to(self, end: int) -> DraftInputs:
        """Return a copy without the positions from ``end`` on."""
        kept = DraftInputs()
        kept._rows = {at: row for at, row in self._rows.items() if at < end}
        return kept

    def between(self, start: int, end: int) -> Array | None:
        """Return the saved input rows ``[start, end)``, or None if the range is empty or a row is missing."""
        if start >= end or not all(at in self._rows for at in range(start, end)):
            return None
        return np.stack([self._rows[at] for at in range(start, end)])


def expendable(checkpoints: Sequence[StateCheckpoint]) -> list[StateCheckpoint]:
    """Return the checkpoints that may be evicted, least useful first.

    Those at cache breakpoints and those of the latest turn are excluded. The least useful checkpoint leaves the
    smallest gap, relative to its distance from the end of the prompt or response that contains it.
    """
    turn = next((each.turn for each in reversed(checkpoints) if each.turn), -1)
    end = checkpoints[-1].position + PASS_ROWS if checkpoints else 0
    edges = [0, *(each.position for each in checkpoints), end]
    loss = {
        each: (after - before) / math.sqrt((turn if each.position < turn else end) - each.position)
        for before, each, after in zip(edges, checkpoints, edges[2:], strict=False)
        if each.turn != turn and not each.marked
    }
    return sorted(loss, key=loss.__getitem__)


def _close_marks(checkpoints: Sequence[StateCheckpoint]) -> list[StateCheckpoint]:
    """Return the checkpoints at cache breakpoints that closely follow another breakpoint, closest first."""
    marked = [each for each in checkpoints if each.marked]
    gaps = {each: each.position - before.position for before, each in pairwise(marked) if not each.turn}
    return sorted(
        (each for each, gap in gaps.items() if gap < each.position // _CLOSE_BREAKPOINT_DIVISOR), key=gaps.__getitem__
    )


def _thin(held: list[StateCheckpoint]) -> None:
    """Evict one checkpoint if the session has reached its limit."""
    lasting = [each for each in held if not each.brief]
    unmarked = [each for each in lasting if not each.marked]
    if len(unmarked) >= MAX_CHECKPOINTS:
        held.remove((expendable(lasting) or unmarked)[0])


class Sequences:
    """Allocates llama.cpp's sequence ids (``numbers``) to sessions and to recurrent state checkpoints.

    An id is reclaimed once its owner is garbage-collected. The callback ``forget`` clears the sequence before it is
    reused.
    """

    def __init__(self, numbers: Iterable[int], forget: Callable[[int], None]) -> None:
        self._free, self._forget = list(numbers), forget
        self._places = len(self._free)
        self._released: deque[int] = deque()
        # The oldest session comes first.
        self._sessions: weakref.WeakValueDictionary[int, _Session] = weakref.WeakValueDictionary()

    def tidy(self) -> None:
        """Reclaim the sequence ids of sessions and checkpoints that have been garbage-collected."""
        while self._released:
            gone = self._released.popleft()
            self._forget(gone)
            self._free.append(gone)

    def assign(self, session: _Session) -> int:
        """Allocate a sequence number for a new session. Raises Busy."""
        if not self._make_space(self._for_session):
            raise Busy("this stage has no place for another session")
        number = self._lend(session)
        self._sessions[number] = session
        return number

    def cached(self) -> list[int]:
        """Return the sequences of the cached chats, newest first."""
        self.tidy()
        ranks = {number: each.cached_at for number, each in self._sessions.items() if each.cached_at}
        return sorted(ranks, key=ranks.__getitem__, reverse=True)

    @property
    def checkpoint_capacity(self) -> int:
        """The number of sequences not used by sessions, and so available for checkpoints."""
        return self._places - len(self._sessions)

    def is_crowded(self, session: _Session) -> bool:
        """Whether so few sequence ids are left that a new checkpoint at a cache breakpoint would soon be evicted."""
        needed = sum(each.marked for each in session.checkpoints) + 1 + _SEQUENCES_PER_TURN
        return len(self._sessions) > max(_MIN_KEPT_SESSIONS, self._places - needed)

    def add(self, session: _Session, checkpoint: StateCheckpoint) -> bool:
        """Add a checkpoint to a session, if it is new and a sequence is available for it.

        Returns True if it was added. The caller must then copy the state into the checkpoint's sequence.
        """
        held = session.checkpoints
        if checkpoint.marked:
            for surplus in [each for each in held if each.marked][MAX_BREAKPOINTS - 1 :]:
                surplus.marked = False
        if held and held[-1].position == checkpoint.position:
            held[-1].marked |= checkpoint.marked
            held[-1].turn, held[-1].brief = checkpoint.turn or held[-1].turn, checkpoint.brief and held[-1].brief
            return False
        if not checkpoint.brief:
            _thin(held)
        if not self._make_space(partial(self._for_checkpoint, session, checkpoint)):
            return False
        checkpoint.sequence = self._lend(checkpoint)
        held.append(checkpoint)
        return True

    def _lend(self, owner: object) -> int:
        number = self._free.pop()
        weakref.finalize(owner, self._released.append, number).atexit = False
        return number

    def _make_space(self, choose: Callable[[], StateCheckpoint | None]) -> bool:
        self.tidy()
        while not self._free and self._evict(choose()):
            self.tidy()
        return bool(self._free)

    def _evict(self, checkpoint: StateCheckpoint | None) -> bool:
        for session in self._sessions.values():
            if checkpoint in session.checkpoints:
                session.checkpoints.remove(checkpoint)
        return checkpoint is not None

    def _for_session(self) -> StateCheckpoint | None:
        sessions = list(self._sessions.values())
        return self._least_needed(sessions) or next(
            (each.checkpoints[-1] for each in sessions if each.checkpoints), None
        )

    def _for_checkpoint(self, session: _Session, checkpoint: StateCheckpoint) -> StateCheckpoint | None:
        """Choose an existing checkpoint to evict in order to make space for ``checkpoint``, or return None.

        The checkpoints of a session's current chat turn are evicted only for draft tokens or for a later turn. An
        ordinary prefill checkpoint never evicts a cache breakpoint or a conversation's last checkpoint.

        Draft tokens need only their first checkpoint, since the accepted ones can be recomputed from it. Their others
        never evict one at the end of a prompt or at a cache breakpoint.
        """
        others = [each for each in self._sessions.values() if each is not session]
        if checkpoint.turn or checkpoint.brief:
            chosen = self._least_needed([*others, session])
            first = session.first_draft_position
            can_roll_back = first is not None and any(each.position >= first for each in session.checkpoints)
            serves_prompts = chosen is not None and (chosen.turn or chosen.marked)
            return None if checkpoint.brief and can_roll_back and serves_prompts else chosen
        chosen = self._least_needed(others)
        is_last = self._can_checkpoint_every_session and any(each.checkpoints == [chosen] for each in others)
        return None if chosen and (chosen.marked or is_last) and not checkpoint.marked else chosen

    @property
    def _can_checkpoint_every_session(self) -> bool:
        """Whether there are enough llama.cpp sequence ids for every session to have a checkpoint.

        A session that shares another's checkpoints, such as a follow-up turn or a session being exported, needs no id
        for one.
        """
        seen: set[StateCheckpoint] = set()
        needed = 0
        for session in self._sessions.values():
            needed += 1 + seen.isdisjoint(session.checkpoints)
            seen.update(session.checkpoints)
        return needed <= self._places

    def _least_needed(self, givers: Sequence[_Session]) -> StateCheckpoint | None:
        """Choose a checkpoint to evict, excluding those needed to roll back draft tokens.

        The session with the most expendable checkpoints loses one. If there are none, the sessions in ``givers`` are
        tried in order, starting with those that have several checkpoints. A session's only checkpoint is evicted late
        because, when conversations alternate, the oldest is resumed next.

        A shared checkpoint is expendable only if it is so for the newest session that has it. Otherwise a chat's cached
        previous turn could evict the checkpoint at the end of its running turn's prompt.

        If cache breakpoints exist, or there are too many sessions for each to have a checkpoint, the last session in
        ``givers`` is always tried last. A breakpoint that several sessions share counts as belonging to the last of
        them.
        """
        sessions = list(self._sessions.values())
        kept = {one for each in sessions for one in _for_rollback(each.checkpoints, each.first_draft_position)}
        newest_holder = {one: each for each in sessions for one in each.checkpoints}
        surplus = (
            [one for one in expendable(each.checkpoints) if one not in kept and newest_holder[one] is each]
            for each in sessions
        )
        holders = (*givers, *(each for each in sessions if each not in givers))
        last_holder = {one: each for each in holders for one in each.checkpoints if one.marked}
        ranked = len(givers) if self._can_checkpoint_every_session and not last_holder else len(givers) - 1
        rest = (
            one
            for each in (*sorted(givers[:ranked], key=lambda giver: len(giver.checkpoints) < 2), *givers[ranked:])
            for one in (*_close_marks(each.checkpoints), *reversed(each.checkpoints))
            if one not in kept and last_holder.get(one, each) is each
        )
        return next(iter(max(surplus, key=len, default=[]) or rest), None)
