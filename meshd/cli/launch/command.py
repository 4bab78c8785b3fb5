"""The `meshd launch` command. The agent owns stdout, so meshd prints all its messages to stderr."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Final

import typer

from meshd.cli.launch import opencode
from meshd.cli.launch.agents import AGENTS, Agent, AgentTarget
from meshd.cli.launch.invocation import AgentInvocation, invocation, refuse_detours, without_settings_file
from meshd.cli.launch.model import best_instead, choose, describe, prepare, shortcomings
from meshd.cli.launch.progress import note, showing_progress
from meshd.cli.launch.trust import trusting
from meshd.cli.models.run_model import Launch
from meshd.cli.shared import own_node
from meshd.cli.shared.common import NodeUrl, StateDir, api_key, can_ask, state_dir, text_of, urls_of, warn
from meshd.cli.shared.https import authority_of, certified_url, served_url
from meshd.cli.shared.reach import default_url, foreign_urls
from meshd.cli.shared.reports import status_of
from meshd.client import Client, NoEntry
from meshd.errors import LocalError, UsageError
from meshd.status.documents import StatusDocument
from meshd.system.foreground import run_in_foreground

_STATUS_TIMEOUT_S: Final = 5.0
# This file in the state folder records that the notice about caching prompts on disk has been shown.
_NOTICE_MARKER_FILE: Final = "launch.told"


def launch(
    name: Annotated[str, typer.Argument(metavar="AGENT", help=f"One of {', '.join(AGENTS)}.")],
    arguments: Annotated[
        list[str] | None, typer.Argument(metavar="[-- ARGS]", help="Arguments to pass to the agent.")
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            metavar="NAME",
            help="The model to use, as `meshd ps` shows it. [default: the first suitable one]",
        ),
    ] = None,
    only_print: Annotated[
        bool, typer.Option("--print", help="Show the variables, files and command, and start nothing.")
    ] = False,
    url: NodeUrl = None,
    state: StateDir = None,
) -> None:
    """Start an installed coding agent with this room's address, key, model and context.

    None of the agent's own files is changed. The exit status is the agent's."""
    agent = _agent(name)
    program = "" if only_print else _installed(agent)
    given, own_file = without_settings_file(agent, arguments or [])
    refuse_detours(agent, given)
    own_settings = _json_of(own_file) if own_file and not only_print else None
    folder = state_dir(state)
    key = api_key(folder)
    address = served_url(_address(url, state, key, may_start=not only_print))
    if key and not key.isascii():
        raise UsageError("MESHD_API_KEY has non-ASCII characters, which coding agents cannot send; use an ASCII key")
    advice = cache(partial(_advice, agent, address, state))
    with Client(address, key=key) as client:
        chosen = choose(client, agent, model and text_of(model, "--model"), advice)
        facts = describe(client, chosen) if only_print else prepare(client, chosen)
        status = status_of(client)
        authority = authority_of(client) if address.lower().startswith("https:") else ""
        address = certified_url(client, address)
    lacks = shortcomings(agent, facts, advice)
    for lack in lacks:
        warn(lack)
    trust = trusting(agent, authority, folder, os.environ) if authority else {}
    target = partial(AgentTarget, address, facts.name, facts.context, facts.sees, trust=trust)
    if only_print:
        own = agent.settings_file_flag if own_file else agent.settings_variable
        if own_file or os.environ.get(own):  # The user's settings may contain secrets, so they are not printed.
            warn(f"these lines replace your {own}; without --print, your own settings in it are kept")
        typer.echo(_script(invocation(agent, target(Path()), given, os.environ), key))
        return
    draws_screen = _draws_screen(agent, given)
    warnings_would_vanish = bool(lacks) and draws_screen and can_ask()
    if warnings_would_vanish and not typer.confirm(f"Start {agent.program} anyway?", err=True):
        raise typer.Exit(1)
    with tempfile.TemporaryDirectory(prefix="meshd-launch-") as scratch:
        start = invocation(agent, target(Path(scratch)), given, os.environ)
        if own_settings is not None:
            start = start.over(own_settings)
        if agent.program == "opencode":
            start = opencode.confined(program, start, key)
        note(f"{agent.program} uses {facts.name} at {address}, with a context of {facts.context} tokens")
        _print_disk_cache_notice(status, folder)
        with (
            Client(address, key=key, timeout_s=_STATUS_TIMEOUT_S) as client,
            showing_progress(client, agent.program, facts.name, status, in_title=draws_screen),
        ):
            exit_status = _run(program, start, key)
    raise typer.Exit(exit_status)


def _agent(name: str) -> Agent:
    agent = AGENTS.get(name.lower().removesuffix("-code"))
    if agent is None:
        raise UsageError(f"no agent {name[:200]!r}: the supported coding agents are {', '.join(AGENTS)}")
    return agent


def _installed(agent: Agent) -> str:
    """Return the path of the agent's program. Raises LocalError with the command that installs it."""
    path = shutil.which(agent.program)
    if path is None:
        raise LocalError(f"{agent.program} is not installed, or not on the PATH: `{agent.install}` installs it")
    return path


def _address(given: Sequence[str] | None, state: Path | None, key: str | None, *, may_start: bool) -> str:
    """Return the agent's base URL: the first given address that responds, or by default this device's node."""
    if not given:
        started = own_node.url_for_asking(state_dir(state)) if may_start else None
        return started or default_url(state)
    *others, last = urls_of(given)
    for url in others:
        with suppress(NoEntry), Client(url, key=key, timeout_s=_STATUS_TIMEOUT_S) as client:
            client.text("/healthz")
            return url
    return last


def _advice(agent: Agent, address: str, state: Path | None, name: str) -> str:
    """Recommend a model other than `name` that suits the agent and fits the room at `address`."""
    with ExitStack() as stack:
        resources = Launch(stack, state_dir(state), foreign_urls([address], state), []).resources()
        return best_instead(resources, agent, name)


def _json_of(value: str) -> str:
    """Return the JSON text of an argument that is either inline JSON or a file path. Raises UsageError."""
    if value.lstrip().startswith("{"):
        return value
    try:
        return Path(value).read_text(encoding="utf-8-sig")
    except (OSError, ValueError) as error:
        raise UsageError(f"the settings in {value[:200]} cannot be read: {error}") from None


def _script(start: AgentInvocation, key: str | None) -> str:
    command = opencode.command_for_any_version(start, key) if start.agent.program == "opencode" else start.command
    return f"{start.preparation()}\n{command}"


def _draws_screen(agent: Agent, given: Sequence[str]) -> bool:
    """Return whether the agent will show an interactive UI on the terminal that stderr is connected to."""
    is_batch = any(word.partition("=")[0] in agent.batch_words for word in given)
    return sys.stderr.isatty() and not is_batch


def _print_disk_cache_notice(status: StatusDocument, folder: Path) -> None:
    """Print a one-time notice that system prompts are cached on disk, if the disk cache is enabled."""
    told = folder / _NOTICE_MARKER_FILE
    if not status.cache_disk_mb or told.exists():
        return
    rest = (
        "but not your messages or the responses"
        if status.cache_disk_mb == "auto"
        else "and so are your messages and the responses"
    )
    note(
        f"an agent's system prompts are cached on the devices' disks, {rest}. `meshd cache --clear` erases them, and a"
        " node that is started with --cache-disk-mb 0 keeps none"
    )
    with suppress(OSError):  # If the marker file cannot be written, the next launch repeats the notice.
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        told.touch()


def _run(program: str, start: AgentInvocation, key: str | None) -> int:
    for path, text in start.files.items():
        Path(path).write_text(text, encoding="utf-8")
    return run_in_foreground([program, *start.arguments], start.environment(os.environ, key))
