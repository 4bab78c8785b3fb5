"""What the commands print for a node that answers with given documents."""

import contextlib
import io
import itertools
import re
import tempfile
from functools import partial
from unittest import mock

import httpx

from meshd.cli import run
from meshd.cli.chat.waiting import lacking
from meshd.cli.shared import bring_up
from meshd.cli.shared.common import console, notes
from meshd.client import Client
from meshd.errors import MeshdError

URL = "http://127.0.0.1:1"  # nothing is sent: `node_with` answers
COMMANDS = (
    "status",
    "ps",
    "ps --json",
    "list",
    "peers",
    "hive --check",
    "doctor --no-probe",
    "doctor --no-probe --json",
    "wait --ready --timeout 0",
)


def node_with(documents):
    """While inside, every client gets these documents."""

    def answer(_transport, request):
        if request.method == "POST":  # an order to load, which changes nothing here
            return httpx.Response(200, json={})
        path = request.url.raw_path.decode().removesuffix("?events=1")
        document = documents[path]
        return httpx.Response(document.get("error", {}).get("status", 200), json=document)

    return mock.patch.object(httpx.HTTPTransport, "handle_request", answer)


def _run_waits(name, *, here):
    """`meshd run` on a clock that outruns all patience, so that it says what it has waited for."""
    clock = mock.Mock(monotonic=partial(next, itertools.count(step=1_000_000)))
    threads = mock.Mock(**{"Thread.return_value.is_alive.return_value": False})
    with mock.patch.multiple(bring_up, time=clock, threading=threads), Client(URL) as client:
        try:
            bring_up.bring_up(client, name, "", here=here, named=False)
        except MeshdError as error:
            print(error.message)


def _ask_waits(name):
    with Client(URL) as client:
        print(lacking(client, name))


def _section(title, command):
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        status = command()
    lines = [title, *output.getvalue().splitlines()]
    if status:
        lines.append(f"[exit status {status}]")
    return "".join(f"{line.rstrip()}\n" for line in lines)


def printed(documents):
    """A transcript of all commands."""
    own = [model["model"] for model in documents["/status"]["models"]]
    listed = [row["name"] for row in documents["/mesh/models"]["models"]]
    with contextlib.ExitStack() as stack:
        state = stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(node_with(documents))
        for each in (console, notes):
            stack.enter_context(mock.patch.multiple(each, _width=160, _force_terminal=False, _color_system=None))
        sections = []
        for command in COMMANDS:
            words = [*command.split(), "--url", URL, "--state-dir", state]
            if command == "list":
                words += ["--models-dir", state]
            sections.append(_section(f"$ meshd {command}", partial(run, words)))
        for name in dict.fromkeys([*own, *listed]):
            run_waits = partial(_run_waits, name, here=name not in listed)
            sections.append(_section(f"# meshd run {name}, while it waits", run_waits))
            sections.append(_section(f"# meshd ask --model {name}, while it waits", partial(_ask_waits, name)))
    return re.sub(r"(\d\.\d{4})\d+", r"\1", "\n".join(sections))  # the last digits depend on Python's sums
