"""The failover state machine of a streamed response (`Answer`), and chat history updates (`Turn`).

`Answer` decides the order of entry nodes, the resume request, silence timeouts, which failures to retry and when to
give up. It takes the time as an argument and does no I/O. The caller performs the action that `next` returns and
reports the result (`line`, `refused`, `lost`, `awake`), until `next` returns None or raises.

Invariants: each token id is returned once, in order. All returned ids go to the next entry node as forced tokens. A
node that failed is not retried before the others. Times are seconds on the caller's monotonic clock.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Mapping, MutableSequence
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Final

from meshd.client.entries import Entries, NoEntry, NotMeshd, RequestFailed, document, failure, unreachable
from meshd.errors import MeshdError, NotReady, UnsupportedParameter
from meshd.status.shapes import event_misfit

# The client switches to another node if a stream sends nothing for this long. A healthy node sends four heartbeats per
# second.
SILENCE_S: Final = 1.0
PATIENCE_S: Final = 15.0  # The client gives up after this long without progress, which outlasts a brief network outage.
# This is the timeout for connecting to a node.
CONNECT_S: Final = 3.0
# Each time a node is lost, the client waits longer by this fraction before it abandons a silent node. If all nodes are
# merely slow, switching between them does not help.
LONGER: Final = 0.5
AWAKE_S: Final = 1.0  # During failover, the other nodes get this long to respond to a health check.
# When the client gives up, it reports the most informative error that it received. If that error is older than this,
# the client first tries that node once more.
FRESH_S: Final = 1.0
LATE_S: Final = 0.5  # Wait this long past the deadline, so that the node's own timeout error can arrive.
PAUSE_S: Final = 0.05  # Wait this long before retrying once all entry nodes have failed.
FULL_S: Final = 1.0  # This is the maximum backoff while all entry nodes are at capacity.
# This request header asks the node to send frequent heartbeats.
_BEAT: Final = {"X-Mesh-Beat": "1"}
# A node returns this HTTP status when it is at capacity.
_FULL: Final = 429
# A node returns this HTTP status when a request times out.
_TOO_LATE: Final = 504
# These fields of a final response are copied to the assistant message in the chat history.
_MESSAGE_PARTS: Final = ("reasoning_content", "tool_calls")


@dataclass(frozen=True, slots=True)
class Piece:
    """A chunk of a streamed response. The last piece carries the complete response object in ``final``.

    ``route`` names the pipeline's nodes at the time the request was accepted. ``entry`` is the entry node's URL, and
    ``session`` is its id for the response. With tools or a schema, ``reasoning`` is separated from ``text``, and
    ``tool_calls`` holds deltas as in OpenAI's streams. The complete calls are in ``final``.
    """

    text: str = ""
    tokens: tuple[int, ...] = ()
    route: tuple[str, ...] = ()
    final: Mapping[str, Any] | None = None
    entry: str = ""
    session: str = ""
    reasoning: str = ""
    tool_calls: tuple[Mapping[str, Any], ...] = ()


@dataclass(frozen=True, slots=True)
class Post:
    """Tells the caller to send this request and report each response line, or to call `lost` on a timeout."""

    url: str
    body: Mapping[str, Any]
    headers: Mapping[str, str]
    connect_s: float
    read_s: float


@dataclass(frozen=True, slots=True)
class Race:
    """Tells the caller to health-check these nodes concurrently and report the first to respond."""

    urls: tuple[str, ...]
    within_s: float


@dataclass(frozen=True, slots=True)
class Pause:
    """Tells the caller to sleep for ``seconds`` before asking for the next action."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Patience:
    """The timeouts of a streamed response.

    A silent node is abandoned after ``silence_s`` if there is another node to fail over to, and otherwise after
    ``timeout_s``. The stream gives up after ``patience_s`` of failures without progress. Progress means that a new
    token arrived, or that a node worked for longer than ``patience_s`` before it failed.
    """

    timeout_s: float = 60.0
    silence_s: float = SILENCE_S
    patience_s: float = PATIENCE_S


@dataclass(slots=True)
class _Progress:
    """The part of a response received so far, which is needed to resume it on another node."""

    seed: int | None = None
    digest: str | None = None
    tokens: list[int] = field(default_factory=list)
    text: str = ""
    route: tuple[str, ...] = ()
    session: str = ""

    @property
    def begun(self) -> bool:
        return bool(self.tokens) or self.seed is not None


class Answer:
    """The state machine of one streamed response. ``request`` is the body of ``POST /chain``."""

    def __init__(self, entries: Entries, request: Mapping[str, Any], patience: Patience, now: float) -> None:
        self._entries, self._patience, self._began = entries, patience, now
        self._request = {**request, "stream": True}
        self._several = len(entries.urls) > 1
        self._at = entries.first
        self._progress = _Progress()
        # This dict holds each node's error, and its time, since the last progress.
        self._tried: dict[int, tuple[MeshdError, float]] = {}
        self._before, self._give_up = 0, now + patience.patience_s
        self._left = 0  # This counts the nodes lost since the last progress.
        self._pause_s = PAUSE_S
        self._heard = now
        self._asked = self._alive = now  # These are the times of the current request and of its latest response line.
        self._todo: deque[Post | Race | Pause] = deque()
        self._racing: list[int] = []
        self._failed: MeshdError | None = None
        self._whole = False
        self.listening = False  # The caller keeps reading the current response while this is true.

    def next(self, now: float) -> Post | Race | Pause | None:
        """Return the next action, or None when the response is complete. Raises RequestFailed, NoEntry."""
        if self._failed is not None:
            raise self._failed
        if self._whole:
            return None
        return self._todo.popleft() if self._todo else self._post(now)

    # --- results ------------------------------------------------------------------------------------------------------

    def line(self, line: str, now: float) -> Piece | None:
        """Handle one line of the stream. An SSE comment is only a heartbeat."""
        self._alive = now
        data = line[5:].strip() if line.startswith("data:") else ""
        if not data or data == "[DONE]":
            return None
        event, wrong = _event(data)
        if wrong := wrong or self._too_much(event):
            self.lost(f"a line that is not an answer event ({wrong}): is this meshd?", now)
            return None
        if "error" in event:
            status = event["error"].get("status")
            self._problem(failure(status if isinstance(status, int) else 503, event), now)
            return None
        piece = self._piece(event)
        if piece is not None:
            self._heard = now
        return piece

    def refused(self, status: int, body: bytes, now: float) -> None:
        """Handle an HTTP response whose status is not 200."""
        try:
            document(self._url, status, body)
        except RequestFailed as error:
            self._problem(error, now)
        else:
            self.lost(f"HTTP {status}: is this meshd?", now)

    def lost(self, why: str, now: float) -> None:
        """Handle a node that is unreachable, has gone silent or has disconnected mid-stream."""
        if (left_ms := self._left_ms(now)) is not None and left_ms <= 0:
            why += f" when the request's deadline of {self._request['deadline_ms']} ms expired"
        self._problem(unreachable(self._url, why), now)

    def awake(self, url: str | None) -> None:
        """Switch to the node at ``url``, which passed the health check first, or to the next node if ``url`` is None."""
        urls = [self._entries.urls[i] for i in self._racing]
        self._at = self._racing[urls.index(url) if url is not None else 0]

    # --- decisions ----------------------------------------------------------------------------------------------------

    @property
    def _url(self) -> str:
        return self._entries.urls[self._at]

    def _post(self, now: float) -> Post:
        patience, progress = self._patience, self._progress
        body = dict(self._request)
        if progress.begun:
            body.update(seed=progress.seed, digest=progress.digest, resume={"tokens": list(progress.tokens)})
        if (left := self._left_ms(now)) is not None:
            body["deadline_ms"] = max(1, left)
        self._heard = self._asked = self._alive = now
        self.listening = True
        if not self._several:
            connect_s, read_s, headers = CONNECT_S, patience.timeout_s, dict[str, str]()
        else:
            silence_s = patience.silence_s * (1.0 + LONGER * self._left)
            connect_s, read_s, headers = AWAKE_S, min(patience.timeout_s, silence_s), _BEAT
        return Post(self._url + "/chain", body, headers, self._in_time(connect_s, now), self._in_time(read_s, now))

    def _left_ms(self, now: float) -> int | None:
        """Return the milliseconds until the caller's deadline, if there is one. Failovers do not extend the deadline."""
        whole = self._request.get("deadline_ms")
        return None if whole is None else int(whole - (now - self._began) * 1000)

    def _in_time(self, seconds: float, now: float) -> float:
        """Clamp a timeout to the caller's deadline."""
        left_ms = self._left_ms(now)
        return seconds if left_ms is None else min(seconds, max(0, left_ms) / 1000 + LATE_S)

    def _problem(self, problem: MeshdError, now: float) -> None:
        self.listening = False
        if isinstance(problem, RequestFailed):
            problem.waited_s = now - self._heard
            if problem.final and not (self._several and _may_be_older(problem)):
                self._failed = problem
                return
        if len(self._progress.tokens) > self._before or self._worked(problem):
            self._before, self._give_up = len(self._progress.tokens), now + self._patience.patience_s
            self._left, self._pause_s = 0, PAUSE_S
            self._tried.clear()
        elif not self._several:
            self._failed = problem
            return
        self._tried[self._at] = problem, now
        self._left += isinstance(problem, NoEntry)
        self._go_elsewhere(problem, now)

    def _worked(self, problem: MeshdError) -> bool:
        """Return whether the node worked on the request for a long time before it failed.

        That counts as progress even without new tokens, because a retry can reuse the cached part of the prefill.
        """
        stalled = isinstance(problem, RequestFailed) and problem.http_status == _TOO_LATE
        return not stalled and self._alive - self._asked > self._patience.patience_s

    def _go_elsewhere(self, problem: MeshdError, now: float) -> None:
        others = self._entries.after(self._at)
        left = [i for i in others if i not in self._tried]
        if not left and (refusal := self._refusal()) is not None:
            self._failed = refusal
            return
        late = (ms := self._left_ms(now)) is not None and ms <= 0
        if late or (not left and now >= self._give_up):
            self._at, (failure, at) = max(self._tried.items(), key=lambda tried: (_worth(tried[1][0]), tried[1][1]))
            if late or now - at <= FRESH_S or not _worth(failure):
                self._failed = failure
            return  # If the error was stale, the same node is retried.
        if not left:
            self._pause_s = min(FULL_S, 2 * self._pause_s) if self._all_full() else PAUSE_S
            self._todo.append(Pause(self._in_time(self._pause_s, now)))
            self._tried.clear()
            left = others[:1] or [self._at]
        # Health-check the other nodes first, because the same outage may affect them.
        if isinstance(problem, NoEntry) and len(left) > 1:
            self._racing = left
            self._todo.append(Race(tuple(self._entries.urls[i] for i in left), self._in_time(AWAKE_S, now)))
        self._at = left[0]

    def _refusal(self) -> MeshdError | None:
        """Return the error to raise if every reachable node rejected a request parameter, or else None.

        The result is also None once the response has started, because the node that accepted it may come back.
        """
        reached = [failure for failure, _ in self._tried.values() if _worth(failure)]
        return reached[0] if reached and all(map(_may_be_older, reached)) and not self._progress.begun else None

    def _all_full(self) -> bool:
        """Return whether all reachable nodes are at capacity.

        The client then backs off, because many clients retrying 20 times a second would slow the nodes down.
        """
        statuses = {error.http_status for error, _ in self._tried.values() if isinstance(error, RequestFailed)}
        return statuses == {_FULL}

    # --- events -------------------------------------------------------------------------------------------------------

    def _piece(self, event: Mapping[str, Any]) -> Piece | None:
        progress = self._progress
        self._entries.first = self._at
        if "finish_reason" in event:
            self._whole, self.listening = True, False
            return Piece(final=self._with_what_came_before(event), entry=self._url, session=progress.session)
        if "tokens" in event:
            ids, text = tuple(event["tokens"]), event.get("text", "")
            progress.tokens += ids
            progress.text += text
            reasoning, calls = event.get("reasoning_content", ""), tuple(event.get("tool_calls", ()))
            return Piece(text, ids, progress.route, None, self._url, progress.session, reasoning, calls)
        progress.seed, progress.digest = event.get("seed"), event.get("digest")
        progress.session = str(event.get("id", ""))
        progress.route = tuple(hop["name"] for hop in event.get("route", ()))
        return None

    def _too_much(self, event: Mapping[str, Any]) -> str:
        """Return an error if the event exceeds max_tokens. A server that ignores ``resume`` could otherwise run forever."""
        most, new = self._request.get("max_tokens"), () if "finish_reason" in event else event.get("tokens", ())
        too_many = isinstance(most, int) and len(self._progress.tokens) + len(new) > most
        return f"more than the {most} tokens asked for" if too_many else ""

    def _with_what_came_before(self, final: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the final response object, including the output from before any failover."""
        if len(final.get("tokens", ())) >= len(self._progress.tokens):
            return final
        return {**final, "tokens": list(self._progress.tokens), "text": self._progress.text}


def _event(data: str) -> tuple[Mapping[str, Any], str]:
    """Parse an event and return (event, error). Invalid events are discarded, because the server may not be meshd."""
    try:
        event = json.loads(data)
    except (ValueError, RecursionError):
        return {}, "not JSON"
    wrong = event_misfit(event)
    return ({} if wrong else event), wrong


def _may_be_older(problem: MeshdError) -> bool:
    """Return whether a node rejected a parameter, such as ``tools``, that a newer version may support."""
    return isinstance(problem, RequestFailed) and problem.error.get("code") == UnsupportedParameter.code


def _worth(problem: MeshdError) -> int:
    """Rank an error by how informative it is.

    The rank is 0 if the server was unreachable or is not meshd, 1 if the node was not ready, and 2 for any other error
    response.
    """
    if not isinstance(problem, RequestFailed) or isinstance(problem, NotMeshd):
        return 0
    return 1 if problem.error.get("code") == NotReady.code else 2


# --- conversations ----------------------------------------------------------------------------------------------------

Message = dict[str, Any]
Content = str | list[dict[str, Any]]
"""Message content is a string or a list of chat completion parts, which may include images."""


class Turn:
    """A context manager that adds one chat turn to the caller's ``messages``, which may begin with a system message.

    The user message, if any, is appended immediately. The response is appended on exit, even if it is partial, but only
    a complete response includes tool calls. If the request fails or is stopped before any text arrives, ``messages`` is
    restored.
    """

    def __init__(self, messages: MutableSequence[Message], said: Content | None) -> None:
        self._messages, self._heard = messages, list[str]()
        self._final: Mapping[str, Any] | None = None
        asked = [] if said is None else [{"role": "user", "content": said}]
        self._question = slice(len(messages), len(messages) + len(asked))
        messages.extend(asked)

    def heard(self, piece: Piece) -> None:
        self._heard.append(piece.text)
        self._final = piece.final if piece.final is not None else self._final

    def __enter__(self) -> Turn:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _error: BaseException | None, _at: TracebackType | None
    ) -> None:
        # Other exceptions, such as GeneratorExit, mean that the caller stopped reading.
        failed = kind is not None and issubclass(kind, Exception)
        answer = "".join(self._heard)
        if failed or (not answer and self._final is None):
            del self._messages[self._question]
        else:
            parts = {name: part for name, part in (self._final or {}).items() if name in _MESSAGE_PARTS}
            self._messages.append({"role": "assistant", "content": answer, **parts})
