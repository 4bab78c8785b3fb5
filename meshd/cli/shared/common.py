"""Shared command helpers: common options, connecting to a room, input validation, output and progress bars."""

from __future__ import annotations

import codecs
import io
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Annotated, Any, Final, TextIO, cast

import typer
from rich.console import Console, ConsoleOptions, Group, RenderableType
from rich.live import Live
from rich.progress import (
    BarColumn,
    DownloadColumn,
    ProgressColumn,
    Task,
    TaskID,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
    TransferSpeedColumn,
)
from rich.progress import Progress as Bars
from rich.segment import Segment, Segments
from rich.table import Column, Table

from meshd import user_text
from meshd.cli.shared.reports import peers_of
from meshd.client import Client
from meshd.client.entries import base_of
from meshd.client.over_httpx import is_sendable, not_an_address
from meshd.config import default_state_dir, file_exists
from meshd.errors import MeshdError, StateError, UsageError
from meshd.links.identity import local_key, mesh_key
from meshd.models.files import Progress
from meshd.models.names import without_host
from meshd.planning.first_answer import TRIAL_RUN, WaitPhase
from meshd.status.documents import PeerEntry, PeersDocument
from meshd.status.prompts import format_duration
from meshd.system.job_lines import JobLine
from meshd.system.terminal import printable, unfiltered
from meshd.vocabulary import MB, Endpoint, is_model_name

Json = Annotated[bool, typer.Option("--json", help="Print one JSON document.")]
Watch = Annotated[bool, typer.Option("--watch", help="Repeat every second until Ctrl-C.")]
StateDir = Annotated[
    Path | None,
    typer.Option(
        "--state-dir",
        envvar="MESHD_STATE_DIR",
        help="The node's state folder, which holds its settings, keys and log.",
        metavar="DIR",
    ),
]
ModelsDir = Annotated[
    Path | None,
    typer.Option("--models-dir", metavar="DIR", help="The models folder; default: the one that the node uses."),
]


def _unless_state_flag(context: typer.Context, urls: list[str] | None) -> list[str] | None:
    """Ignore MESHD_URL if `--state-dir` was given. This works because flags are processed before environment variables."""
    sources = [source.name for name in ("url", "state") if (source := context.get_parameter_source(name))]
    return None if sources == ["ENVIRONMENT", "COMMANDLINE"] else urls


NodeUrl = Annotated[
    list[str] | None,
    typer.Option(
        "--url",
        envvar="MESHD_URL",
        callback=_unless_state_flag,
        metavar="URL",
        help="The node to connect to; repeat it to add fallbacks. [default: this device's node]",
    ),
]


def _seconds(given: object) -> float:
    try:
        found = user_text.parse_seconds(str(given))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if not 0 <= found <= MAX_SECONDS:  # This also rejects NaN.
        raise typer.BadParameter(f"{given} is not between 0 and {MAX_SECONDS:g} seconds")
    return found


# If the node does not list its peers within this time, the request is sent without fallback nodes.
_PEERS_TIMEOUT_S: Final = 1.0
# This is the largest value that --timeout accepts.
MAX_SECONDS: Final = 1e9
Timeout = Annotated[
    float, typer.Option("--timeout", parser=_seconds, metavar="SECONDS", help="How long to wait; 90, 90s or 15m.")
]


class _PlainConsole(Console):
    """A console that prints text literally.

    The text is untrusted. By default, rich would treat [fd00::2]:8091 as markup and :100: as an emoji, and would pass
    terminal escape sequences through.
    """

    def __init__(self, *, stderr: bool) -> None:
        width = None if (sys.stderr if stderr else sys.stdout).isatty() else 160
        super().__init__(stderr=stderr, width=width, markup=False, emoji=False, highlight=False)

    @property
    def file(self) -> IO[str]:
        return unfiltered(cast(TextIO, super().file))

    @file.setter
    def file(self, new_file: IO[str]) -> None:
        self._file = new_file

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        for segment in super().render(renderable, options):
            yield segment if segment.control else segment._replace(text=printable(segment.text))

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(*(objects if self.is_terminal else map(self._unpadded, objects)), **options)

    def _unpadded(self, shown: object) -> object:
        """Return a table without the spaces that fill its lines, for a pipe or a file."""
        if not isinstance(shown, Table | Group):
            return shown
        lines = ("".join(segment.text for segment in line) for line in self.render_lines(shown, pad=False))
        return Segments(Segment(f"{line.rstrip()}\n") for line in lines)


console, notes = _PlainConsole(stderr=False), _PlainConsole(stderr=True)


def styled(text: str, *, err: bool = False, **style: Any) -> None:
    """Print styled text like `typer.secho`, bypassing the output filter that would replace its escape sequences."""
    stream = sys.stderr if err else sys.stdout
    typer.secho(printable(text) if stream.isatty() else text, file=unfiltered(stream), **style)


def _say(line: JobLine) -> None:
    typer.echo(line.written(), err=True)


def warn(text: str) -> None:
    """Print a warning on stderr."""
    _say(JobLine(f"meshd: warning: {text}", warning=text))


def state_dir(given: Path | None) -> Path:
    """Return the state folder: `given` if set, otherwise MESHD_STATE_DIR, otherwise the platform's default."""
    named = given or os.environ.get("MESHD_STATE_DIR")
    try:
        return Path(named).expanduser() if named else default_state_dir()
    except RuntimeError as error:  # The path starts with an unknown ~user.
        raise UsageError(f"--state-dir: '{named}': {error}") from None


def connect_with_fallbacks(own_url: str, state: Path) -> tuple[Client, str | None]:
    """Return a client that uses this device's node and fails over to the node's peers.

    If there are such peers, also return the node's default model. Requests should name it, because a peer may have a
    different default.
    """
    key = api_key(state)
    peers = PeersDocument(None, [])
    # The actual request will report any error.
    with suppress(MeshdError), Client(own_url, key=key, timeout_s=_PEERS_TIMEOUT_S) as own:
        peers = peers_of(own)
    me = peers.me
    # HTTPS never fails over to plain HTTP.
    scheme = "https:" if me and (me.http or "").startswith("https:") else "http"
    others = [peer.direct_url for peer in peers.peers if peer.direct_url.startswith(scheme) and _is_fallback(peer)]
    chats = me and me.digest and not any(each.task for each in me.models[:1])
    return Client([own_url, *others], key=key), me.model if me and others and chats else None


def _is_fallback(peer: PeerEntry) -> bool:
    """Return whether a client may fail over to this peer's HTTP address.

    The API key must never go to the wrong server. Another device's loopback address would reach some program on this
    device, and a remote peer's private address may belong to an unrelated host on this network.
    """
    if peer.reached_through or peer.behind_nat or peer.is_unreached:
        return False
    if not peer.is_alive or peer.beacon_only or not_an_address(peer.direct_url):
        return False
    try:
        http, mesh = Endpoint.parse(peer.http_address), Endpoint.parse(peer.mesh or "")
    except ValueError:
        return False
    return mesh.is_loopback or not http.is_loopback


def urls_of(given: Iterable[str], flag: str = "--url") -> list[str]:
    """Return a flag's addresses as URLs. Raises UsageError naming the flag."""
    found = [part for url in given for part in url.replace(",", " ").split()]
    if not found:  # This is probably an empty variable in a script, so do not default to the local node.
        raise UsageError(f"{flag}: no address given")
    # Correct typos such as http:/n1 and http//n1.
    found = [re.sub(r"^(https?)(:/+|//+)", r"\1://", url, flags=re.IGNORECASE) for url in found]
    urls = [base_of(url if "://" in url else f"http://{url}") for url in found]
    for url in urls:
        if wrong := not_an_address(url):
            raise UsageError(f"{flag}: {wrong}")
    return urls


def api_key(state: Path) -> str | None:
    """Return the API key for requests to a node. Error messages never include a key.

    The key is MESHD_API_KEY if that is set. Otherwise it is derived from the mesh key or, if there is none, it is the
    key that the state folder holds for local clients.
    """
    given = user_text.unquoted(os.environ.get("MESHD_API_KEY", "").strip()).removeprefix("Bearer ")
    if given and not is_sendable(given):
        raise UsageError("MESHD_API_KEY contains a space, a line break or another invalid character; set it again")
    if given:
        return given
    named = os.environ.get("MESHD_MESH_KEY")
    path = Path(named or state / "mesh.key")
    try:
        found = file_exists(path, "MESHD_MESH_KEY" if named else "--state-dir (MESHD_STATE_DIR)")
        return mesh_key.load(path).api_key() if found else local_key.load(state)
    except StateError as error:  # The original error names a flag that this command does not have.
        raise StateError(f"{error.message}; or give an API key in MESHD_API_KEY") from None


# --- user input -------------------------------------------------------------------------------------------------------


def text_of(given: str, what: str) -> str:
    """Validate UTF-8 text. Raises UsageError for invalid bytes, which Python passes on as lone surrogates."""
    try:
        given.encode()
    except UnicodeEncodeError:
        raise UsageError(f"{what} is not UTF-8 text; convert it to UTF-8") from None
    return given


def model_name(given: str) -> str:
    """Validate a model name for the store. Raises UsageError."""
    if not is_model_name(without_host(given)):
        raise UsageError(f"{given[:200]!r} is not the name of a model, as `meshd models` shows it")
    return given


def typed(read: Callable[[TextIO], str]) -> str:
    """Read standard input with the function ``read``. Raises UsageError if it is closed or is not UTF-8 text."""
    if sys.stdin is None:
        raise UsageError("standard input is closed")
    try:
        return text_of(read(sys.stdin), "standard input").removeprefix("\ufeff")
    except UnicodeDecodeError:
        raise UsageError("standard input is not UTF-8 text; convert it to UTF-8") from None


def can_ask() -> bool:
    """Return whether the command runs in an interactive terminal, so that it can prompt the user."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))


def stdin_text() -> str:
    """Read all of standard input as UTF-8, or as UTF-16 if it has a byte order mark, as Windows files may."""

    def read(stdin: TextIO) -> str:
        if not isinstance(stdin, io.TextIOWrapper) or stdin.isatty():
            return stdin.read()
        data: bytes = stdin.buffer.read()
        return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8")

    return typed(read)


# --- output -----------------------------------------------------------------------------------------------------------


def plain_table(rows: Sequence[Mapping[str, str | None]]) -> Table:
    """Build a borderless table from rows that map headings to cells.

    A long name is wrapped and never cut, because the user may have to type it.
    """
    table = Table(*(Column(heading, overflow="fold") for heading in rows[0]), box=None, pad_edge=False)
    for row in rows:
        table.add_row(*(cell or "-" for cell in row.values()))
    return table


def show(
    fetch: Callable[[], Any], draw: Callable[[Any], Any], *, as_json: bool, watch: bool, every_s: float = 1.0
) -> Any:
    """Print a document as JSON or as a table, once or until Ctrl-C. Returns the last document."""
    if as_json and watch:
        raise UsageError("--watch cannot be combined with --json, which prints one document and exits; use only one")
    document = fetch()
    if as_json:
        typer.echo(json.dumps(document, ensure_ascii=False, indent=2))
        return document
    if not watch:
        console.print(draw(document))
        return document
    if not console.is_terminal:  # A pipe or file cannot be redrawn, so each table is appended.
        with suppress(KeyboardInterrupt):
            while True:
                console.print(draw(document))
                time.sleep(every_s)
                document = fetch()
        return document
    with (
        Live(draw(document), console=console, screen=False, refresh_per_second=4) as live,
        suppress(KeyboardInterrupt),  # Ctrl-C is the normal way to stop watching.
    ):
        while True:
            time.sleep(every_s)
            document = fetch()
            live.update(draw(document))
    return document


# --- progress bars ----------------------------------------------------------------------------------------------------

# Progress that is printed as lines, rather than as a bar, is updated at most this often.
LINE_EVERY_S: Final = 5.0
# These labels replace internal stage names that a new user would not understand.
_LABELS: Final = {"qspec": TRIAL_RUN, "waiting": "waiting for another pull"}
_MIN_DISPLAYED_ETA_S: Final = 5.0

TimeLeft = Callable[[WaitPhase], float | None]
"""A function that estimates the seconds until the model is ready from the current stage, or returns None if unknown."""


class _IfCounted(ProgressColumn):
    """A progress bar column that stays empty if a task's total is unknown, where rich would show question marks."""

    def __init__(self, column: ProgressColumn) -> None:
        super().__init__()
        self._column = column

    def render(self, task: Task) -> RenderableType:
        return "" if task.total is None else self._column(task)


@contextmanager
def bars(*, of_bytes: bool = True, time_left: TimeLeft | None = None) -> Iterator[Progress]:
    """Show progress for each stage of work on a model: bars on a terminal, and periodic lines otherwise.

    Progress goes to stderr, so that `--json` output stays valid. Nothing is printed before the first update, so an
    early error is a single line. If `time_left` is given, the display shows the time until the model is ready instead
    of the time for each stage.
    """
    if not notes.is_terminal:
        yield lines(_say, of_bytes=of_bytes, time_left=time_left)
        return
    sizes = _IfCounted(DownloadColumn(binary_units=True)), _IfCounted(TransferSpeedColumn())
    figures = sizes if of_bytes else (TaskProgressColumn(),)
    own_time = TimeRemainingColumn() if of_bytes else TimeElapsedColumn()
    time_column = TextColumn("{task.fields[left]}") if time_left else own_time
    shown = Bars(TextColumn("{task.description:12s}"), BarColumn(), *figures, time_column, console=notes)
    tasks: dict[str, TaskID] = {}

    def progress(stage: str, done_bytes: int, total_bytes: int) -> None:
        if not tasks:
            shown.start()
        if stage not in tasks:
            tasks[stage] = shown.add_task(_LABELS.get(stage, stage), total=total_bytes or None, left="")
        shown.update(tasks[stage], completed=done_bytes, total=total_bytes or None)
        left = _format_time_left(time_left, stage, done_bytes, total_bytes)
        for task in shown.tasks:
            is_current = task.id == tasks[stage]
            # A finished stage without a total is hidden, because its bar would pulse indefinitely.
            is_visible = is_current or task.total is not None
            shown.update(task.id, visible=is_visible, left=left if is_current else "")

    try:
        yield progress
    finally:
        if tasks:
            shown.stop()


def _format_time_left(time_left: TimeLeft | None, stage: str, done_bytes: int, total_bytes: int) -> str:
    """Return text such as `ready in about 3 min`, or "" if the remaining time is unknown or very short."""
    phase = WaitPhase(_LABELS.get(stage, stage), total_bytes, done_bytes / max(total_bytes, 1))
    left_s = time_left(phase) if time_left else None
    return f"ready in about {format_duration(left_s)}" if left_s and left_s >= _MIN_DISPLAYED_ETA_S else ""


def lines(
    write: Callable[[JobLine], None],
    clock: Callable[[], float] = time.monotonic,
    *,
    of_bytes: bool = True,
    time_left: TimeLeft | None = None,
) -> Progress:
    """Return a progress callback that prints a line when a stage starts and ends, and periodically if it has a total."""
    # This maps each stage to the time of its last line, and whether the stage had finished by then.
    shown: dict[str, tuple[float, bool]] = {}

    def progress(stage: str, done_bytes: int, total_bytes: int) -> None:
        now, done = clock(), 0 < total_bytes <= done_bytes
        written_at, was_done = shown.get(stage, (now - LINE_EVERY_S, False))
        if (
            (was_done and done)
            or (stage in shown and not total_bytes)
            or (not done and now - written_at < LINE_EVERY_S)
        ):
            return
        shown[stage] = now, done
        label = _LABELS.get(stage, stage)
        left = _format_time_left(time_left, stage, done_bytes, total_bytes)
        ending = f", {left}" if left else ""
        if not total_bytes:
            write(JobLine(label + ending))
            return
        percent = 100 * done_bytes // total_bytes
        size_mb = round(total_bytes / MB) if of_bytes else 0
        size = f" of {size_mb} MB" if of_bytes else ""
        write(JobLine(f"{label} {percent} %{size}{ending}", label, min(percent, 100), size_mb))

    return progress
