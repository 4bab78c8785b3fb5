"""Applies a lazy grammar (`text/lazy_grammar`) by checking each sampled token.

A token is sampled without a mask, and only a rejected one is sampled again. A valid call therefore keeps its tokens,
and llguidance needs no index of the vocabulary. Text outside calls is only searched for the marks that open a call.

The result depends only on the grammar and the response's ids, so any exit stage can continue any response. A call that
has already broken the grammar, for example on an older exit stage, continues as text.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from meshd.errors import GrammarFailed, MeshdError
from meshd.inference.engine import Constraint
from meshd.inference.text.lazy_grammar.compiled import LazyGrammar, Place, lazy_grammar_untrusted
from meshd.inference.text.reasoning import opens_only_at_start
from meshd.inference.worker.decoding.masks import MAX_MATCHERS, byte_table
from meshd.vocabulary import SessionId

# The initial matchers of this many recent grammars are cached. A set of tools has two.
_GRAMMAR_CACHE_SIZE: Final = 8


class CallChecker:
    """Checks the tool calls of one engine's sessions.

    ``pieces`` returns the function that gives a token's bytes. It is called once, when the first grammar is used.
    """

    def __init__(self, pieces: Callable[[], Callable[[int], bytes]]) -> None:
        self._pieces = functools.cache(pieces)
        # The least recently used session comes first. None marks a session whose grammar has failed.
        self._sessions: dict[SessionId, _Response | None] = {}

    def allowed(
        self, session: SessionId, constraint: Constraint, ids: tuple[int, ...], candidates: Sequence[int]
    ) -> Sequence[int]:
        """Return the ``candidates`` that may follow the response ``ids``.

        If this device cannot apply the grammar, it logs why and allows every token, since the client asked for none.
        """
        response, allowed = None, candidates
        try:
            if session in self._sessions:
                response = self._sessions.pop(session)
            else:
                response = _Response(lazy_grammar_untrusted(constraint.lazy_grammar), self._pieces())
            if response is not None:
                response.move_to(ids)
                allowed = response.allowed(candidates, constraint.eos_ids)
        except MeshdError as error:
            sys.stderr.write(f"the tool calls of a response are not checked: {error}\n")
            response = None
        self._sessions[session] = response
        if len(self._sessions) > MAX_MATCHERS:
            self.drop(next(iter(self._sessions)))
        return allowed

    def drop(self, session: SessionId) -> None:
        """Free the state of a finished session."""
        self._sessions.pop(session, None)


@dataclass(frozen=True, slots=True)
class _State:
    """What the response's text from the offset ``start`` on belongs to."""

    mode: Literal["start", "reasoning", "text", "trigger", "call", "invalid"]
    start: int = 0
    place: Place = Place.START


class _Response:
    """Follows one response through reasoning, text and calls. It can go back, because draft tokens may be rejected."""

    def __init__(self, grammar: LazyGrammar, piece: Callable[[int], bytes]) -> None:
        markup = {token: text.encode() for token, text in grammar.markup}
        self._piece: Callable[[int], bytes] = lambda token: markup.get(token) or piece(token)
        self._trigger, self._call = _Matcher(grammar.trigger), _Matcher(grammar.call)
        self._marks = [mark.encode() for mark in grammar.marks]
        self._think, self._think_ends = b"", []
        if reasoning := grammar.reasoning:
            self._think = reasoning.tags[0].encode()
            self._think_ends = [end.encode() for end in (reasoning.tags[1], *reasoning.other_ends) if end]
            self._marks += [] if opens_only_at_start(reasoning.tags[0]) else [self._think]
        self._ids: tuple[int, ...] = ()
        self._text = bytearray()
        # The list holds the length of the text and the state, at the start and after each token.
        self._history = [(0, _State("reasoning" if reasoning and reasoning.opened else "start"))]

    def move_to(self, ids: tuple[int, ...]) -> None:
        kept = _shared_length(self._ids, ids)
        del self._history[kept + 1 :]
        for token in ids[kept:]:
            state = self._after(self._piece(token))
            self._history.append((len(self._text), _State("text", state.start) if state.mode == "invalid" else state))
        self._ids = ids

    def allowed(self, candidates: Iterable[int], eos_ids: Sequence[int]) -> list[int]:
        first_bytes: dict[bytes, bool] = {}  # Most of a vocabulary is ruled out by its first byte.

        def allows(token: int) -> bool:
            piece = b"" if token in eos_ids else self._piece(token)
            if not piece:
                return self._after(b"").mode != "call" or self._call.is_complete
            if first_bytes.get(piece[:1], True) and self._after(piece).mode != "invalid":
                return True
            if piece[:1] not in first_bytes:
                first_bytes[piece[:1]] = self._after(piece[:1]).mode != "invalid"
            return False

        return list(filter(allows, candidates))

    def _after(self, piece: bytes) -> _State:
        """Return the state that results if ``piece`` follows the known tokens."""
        length, state = self._history[-1]
        self._text[length:] = piece
        while state.mode != "invalid":
            before, state = state, self._next(state)
            if state.mode == before.mode:
                break
        return state

    def _next(self, state: _State) -> _State:
        """Return the state at the next change of mode, or at the end of the text."""
        if state.mode == "start":
            return self._at_start(state.start)
        if state.mode == "reasoning":
            at, end = self._find(self._think_ends, state.start)
            return _State("start", at + len(end)) if end else _State("reasoning", at)
        if state.mode == "text":
            at, mark = self._find(self._marks, state.start)
            if mark and mark == self._think:
                return _State("reasoning", at + len(mark))
            return _State("trigger", at, Place.MARK) if mark else _State("text", at)
        data = state.place.encode() + self._text[state.start :]
        return self._in_trigger(state, data) if state.mode == "trigger" else self._in_call(state, data)

    def _at_start(self, start: int) -> _State:
        rest = self._text[start:].lstrip()
        start = len(self._text) - len(rest)
        if self._think and rest.startswith(self._think):
            return _State("reasoning", start + len(self._think))
        if self._think_ends and rest.startswith(self._think_ends[0]):
            return _State("reasoning", start)
        may_be_tag = any(tag.startswith(rest) for tag in (self._think, *self._think_ends))
        return _State("start" if may_be_tag else "trigger", start)

    def _in_trigger(self, state: _State, data: bytes) -> _State:
        # The trigger was incomplete after the previous token, so only the new bytes can complete it.
        known = self._history[-1][0] - state.start if state == self._history[-1][1] else 0
        for end in range(known + 2, len(data) + 1):
            if self._trigger.match(data[:end]) < end:
                return _State("text", state.start + (state.place == Place.MARK))
            if self._trigger.is_complete:
                return _State("call", state.start, state.place)
        return state

    def _in_call(self, state: _State, data: bytes) -> _State:
        matched = self._call.match(data)
        if matched == len(data):
            return state
        end = state.start + max(matched - 1, 1)
        return _State("trigger", end, Place.AFTER_CALL) if self._call.is_complete else _State("invalid", end)

    def _find(self, marks: Sequence[bytes], start: int) -> tuple[int, bytes]:
        """Return the first of ``marks`` with its offset. If there is none, return the offset at which to search again."""
        found = [(at, mark) for mark in marks if (at := self._text.find(mark, start)) >= 0]
        return min(found) if found else (max(start, len(self._text) - max(map(len, marks), default=0)), b"")


class _Matcher:
    """Matches bytes against a Lark grammar. Only the difference from the previous input is parsed."""

    def __init__(self, lark: str) -> None:
        self._lark = lark
        self._matched = b""

    @functools.cached_property
    def _matcher(self) -> Any:
        return _initial_matcher(self._lark).deep_copy()

    @property
    def is_complete(self) -> bool:
        """Whether the bytes that matched last are a whole sentence of the grammar."""
        return bool(self._matcher.is_accepting())

    def match(self, data: bytes) -> int:
        """Return the length of the longest prefix of ``data`` that the grammar allows. Raises GrammarFailed."""
        kept = _shared_length(self._matched, data)
        if kept < len(self._matched):
            self._matcher.rollback(len(self._matched) - kept)
        # The byte 0xFF is never valid UTF-8, and llguidance would take it for a control token.
        self._matched = data[: kept + self._matcher.try_consume_tokens(list(data[kept:].partition(b"\xff")[0]))]
        if self._matcher.is_error():
            raise GrammarFailed(self._matcher.get_error())
        return len(self._matched)


@functools.lru_cache(_GRAMMAR_CACHE_SIZE)
def _initial_matcher(lark: str) -> Any:
    return byte_table().matcher(lark)


def _shared_length(old: Sequence[int], new: Sequence[int]) -> int:
    """Return the length of a common prefix, which is close to the longest one if the two differ only near their ends."""
    length, step = min(len(old), len(new)), 1
    while old[:length] != new[:length]:
        length, step = max(0, length - step), 2 * step
    return length
