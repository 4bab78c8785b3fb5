"""The structured event log: one line per decision, sent to stdout, subscribers (SSE, tests) and a ring buffer.

An event has ``ev`` (its kind), ``node`` and ``name`` (its subject, by default this node), ``t`` (wall-clock time, for
display) and plain fields. It never contains prompts, responses or hidden states.

Logging never blocks serving. A line is dropped if the output cannot accept it, because of a full disk, a stopped
terminal or an unread pipe. The number of dropped lines is logged when the output recovers.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import select
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from itertools import chain
from operator import itemgetter
from typing import Any, Final, TextIO

from meshd.vocabulary import NodeId

LEVELS: Final = {"debug": 10, "info": 20, "warning": 30, "error": 40}
RECENT_EVENTS_PER_LEVEL: Final = 256
_PRIORITIES: Final = {"debug": 7, "info": 6, "warning": 4, "error": 3}  # These are the syslog priorities.

Event = Mapping[str, Any]
Subscriber = Callable[[Event], None]


class EventLog:
    """Writes events and publishes them to subscribers, which must not block or raise.

    ``label`` returns this node's display name, with a suffix if another node shares the name. If ``timed`` is set, text
    lines begin with the time and the level.
    """

    def __init__(
        self,
        node_id: NodeId,
        name: str,
        *,
        form: str = "text",
        level: str = "info",
        timed: bool = False,
        out: TextIO | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._node_id = node_id
        self.label: Callable[[], str] = lambda: name
        self._form = form
        self._least = LEVELS[level]
        self._out = out
        self._timed = timed
        self._journal = _is_journal(out or sys.stdout)
        self._wall_clock = wall_clock
        self._mute = False
        self._lost_lines = 0
        self._subscribers: dict[object, Subscriber] = {}
        self._latest = {level: deque[tuple[int, Event]](maxlen=RECENT_EVENTS_PER_LEVEL) for level in LEVELS}
        self._count = 0

    def emit(
        self, ev: str, *, level: str = "info", node: NodeId | None = None, name: str | None = None, **fields: Any
    ) -> None:
        """Log one event. ``fields`` are plain JSON values.

        Subscribers get everything but debug at any log level, so a quiet log affects neither dashboard nor metrics.
        """
        event: dict[str, Any] = {
            "ev": ev,
            "node": node or self._node_id,
            "name": name or (self.label() if node in (None, self._node_id) else str(node)[:8]),
            "t": round(self._wall_clock(), 3),
            **fields,
        }
        if level != "info":
            event["level"] = level
        if LEVELS[level] >= self._least:
            self._write(event)
        if level == "debug":
            return
        self._count += 1
        self._latest[level].append((self._count, event))
        for subscriber in list(self._subscribers.values()):
            subscriber(event)

    def output(self, ev: str, line: str) -> bool:
        """Write a line for another program to read, regardless of log level. Return False if it was dropped.

        A text log gets the line verbatim, and a JSON log wraps it in an event.
        """
        self._write({"ev": ev, "node": self._node_id, "name": self.label(), "t": self._wall_clock(), "line": line})
        return not (self._mute or self._lost_lines)

    @property
    def recent(self) -> list[Event]:
        """The latest events in order. They are kept per level, so routine events cannot evict warnings."""
        return [event for _, event in sorted(chain(*self._latest.values()), key=itemgetter(0))]

    def subscribe(self, subscriber: Subscriber) -> Callable[[], None]:
        """Subscribe to future events; return a function that unsubscribes."""
        token = object()
        self._subscribers[token] = subscriber

        def unsubscribe() -> None:
            self._subscribers.pop(token, None)

        return unsubscribe

    def _write(self, event: Event) -> None:
        if self._mute:
            return
        out = self._out if self._out is not None else sys.stdout
        if not is_writable(out):
            self._lost_lines += 1
            return
        try:
            out.write(_escape_unencodable(out, self._with_loss(event) + self._line(event)))
            out.flush()
            self._lost_lines = 0
        except OSError as error:
            self._lost_lines += 1
            self._mute = error.errno == errno.EPIPE  # A broken pipe is permanent, but a full disk may recover.
        except ValueError:  # The file is closed.
            self._mute = True

    def _with_loss(self, event: Event) -> str:
        """Return a line that reports the lines dropped since the last write, if any."""
        if not self._lost_lines:
            return ""
        lost = {"ev": "lost", "node": self._node_id, "name": self.label(), "t": event["t"], "level": "warning"}
        return self._line({**lost, "text": f"{self._lost_lines} lines: the log output was blocked"})

    def _line(self, event: Event) -> str:
        level = event.get("level", "info")
        head = _priority(level) if self._journal else ""
        if self._form == "json":
            return f"{head}{json.dumps(event, default=str)}\n"
        if "line" in event:  # Lines from `output` are written verbatim.
            return f"{event['line']}\n"
        return f"{head}{timed_line(event) if self._timed else _text(event)}\n"


def timed_line(event: Event) -> str:
    """Return an event as text that begins with its time and level."""
    return f"{_timestamp(event['t'])} {event.get('level', 'info').upper()} {_text(event)}"


class LineFormatter(logging.Formatter):
    """Formats the `logging` records on stderr with the same time and level as events."""

    def __init__(self, *, timed: bool, journal: bool = True) -> None:
        super().__init__("%(levelname)s %(name)s: %(message)s")
        self._timed = timed
        self._journal = journal and _is_journal(sys.stderr)

    def format(self, record: logging.LogRecord) -> str:
        head = _priority(record.levelname.lower()) if self._journal else ""
        return head + (f"{_timestamp(record.created)} " if self._timed else "") + super().format(record)


def _timestamp(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(unix_s))


def _priority(level: str) -> str:
    """Return the prefix from which journald takes a line's level."""
    return f"<{_PRIORITIES.get(level, 2)}>"


def _is_journal(stream: TextIO) -> bool:
    """Return whether the stream is connected to the systemd journal.

    The stream is compared with ``JOURNAL_STREAM``, because the variable may merely be inherited from a parent process.
    """
    try:
        status = os.fstat(stream.fileno())
    except (OSError, ValueError, AttributeError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def is_writable(stream: TextIO) -> bool:
    """Whether a line (up to a 4 KiB pipe page) can be written without blocking. True if the stream cannot be polled."""
    if sys.platform != "win32":
        with contextlib.suppress(OSError, ValueError, AttributeError):
            asked = select.poll()
            asked.register(stream.fileno(), select.POLLOUT)
            return bool(asked.poll(0))
    return True


def _escape_unencodable(stream: TextIO, text: str) -> str:
    """Escape the characters that the stream cannot encode, since an encoding error would be mistaken for a closed file.

    JSON lines are ASCII, and so are unaffected.
    """
    encoding = stream.encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def _text(event: Event) -> str:
    """Format an event as a line: its ``text`` field if it has one, else its fields.

    For example: ``ready n1 smollm2-135m 0..15 http://…``.
    """
    head = f"{event['ev']} {event['name']}"
    if "text" in event:
        return f"{head} {event['text']}"
    rest = " ".join(
        f"{key}={value}"
        for key, value in event.items()
        if key not in ("ev", "node", "name", "t") and value not in (None, "")
    )
    return f"{head} {rest}".rstrip()
