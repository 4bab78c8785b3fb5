"""Keeps OpenCode 2 to the room, which its settings alone cannot do.

It hands prompts to a background server, which has the settings of whoever started it. And a list of providers in the
user's files outranks the room's, so that it falls back to one of those.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from typing import Final

import msgspec
from msgspec import Struct

from meshd.cli.launch.invocation import AgentInvocation, subcommand
from meshd.cli.shared.common import warn
from meshd.errors import LocalError, UsageError

_STANDALONE: Final = "--standalone"
_SERVERS: Final = ("acp", "serve")  # these subcommands are a private server, and refuse the flag
# Previews of any version call themselves 0.0.0.
_VERSION: Final = re.compile(r"^(?:opencode )?v?(?!0\.0\.0)([0-9]{1,9})\.[0-9]+\.[0-9]", re.MULTILINE)
_OLD_VERSIONS: Final = "1.* | 0.[1-9]*"  # as patterns of a shell
_LIST_START: Final = re.compile(r"^\[", re.MULTILINE)
_ANSWER_S: Final = 60.0


class _Policy(Struct, frozen=True):
    action: str
    resource: str
    effect: str


class _Settings(Struct, frozen=True):
    policies: tuple[_Policy, ...] = ()  # OpenCode turns its lists of providers into these


class _Source(Struct, frozen=True):
    """A file or variable from which OpenCode has settings."""

    path: str = "OPENCODE_CONFIG_CONTENT"
    info: _Settings = _Settings()


def confined(program: str, start: AgentInvocation, key: str | None) -> AgentInvocation:
    """Return the invocation with a private server, unless OpenCode is known to be older than version 2.

    Raises LocalError if it could still use another provider.
    """
    environment = start.environment(os.environ, key)
    version = _major_version(program, environment)
    if version is None:
        warn(f"the version of opencode is not known, so it gets {_STANDALONE}, which version 1 refuses")
    elif version < 2:
        return start
    _refuse_other_providers(program, environment, _project(start))
    return _standalone(start)


def command_for_any_version(start: AgentInvocation, key: str | None) -> str:
    """Return shell code that starts whichever OpenCode it finds. Warns if the one here could use another provider."""
    if program := shutil.which(start.agent.program):
        try:
            confined(program, start, key)
        except (LocalError, UsageError) as error:
            warn(str(error))
    return (
        'case "$(opencode --version </dev/null)" in\n'
        f"  {_OLD_VERSIONS}) {start.command} ;;\n"
        f"  *) {_standalone(start).command} ;;\n"
        "esac"
    )


def _standalone(start: AgentInvocation) -> AgentInvocation:
    """Return the invocation with the flag behind all subcommands, as 2.1 wants, and where it is no flag's value."""
    if subcommand(start.agent, start.arguments) in _SERVERS:
        return start
    words = takewhile(lambda word: word != "--", start.arguments)
    place = max((count for count, word in enumerate(words, 1) if not word.startswith("-")), default=0)
    return replace(start, arguments=[*start.arguments[:place], _STANDALONE, *start.arguments[place:]])


def _major_version(program: str, environment: Mapping[str, str]) -> int | None:
    with suppress(LocalError):
        if found := _VERSION.search(_output(program, environment, "--version")):
            return int(found[1])
    return None


def _project(start: AgentInvocation) -> str | None:
    """Return the folder in which the arguments have OpenCode start, and whose settings it reads."""
    takes_folder = subcommand(start.agent, start.arguments) != "run"
    return next(filter(os.path.isdir, reversed(start.arguments)), None) if takes_folder else None


def _refuse_other_providers(program: str, environment: Mapping[str, str], project: str | None) -> None:
    # Not `opencode models`, which gives up after five seconds on a slow device.
    printed = _output(program, environment, "api", "config.get", _STANDALONE, folder=project)
    if allowed := _allowed_others(_sources(printed)):
        raise LocalError(
            f"opencode could send your code to {', '.join(allowed)}, which overrides the room's settings: take"
            " `enabled_providers` or those `policies` out there, and use `disabled_providers`"
        )


def _sources(printed: str) -> list[_Source]:
    """Return the list of sources, among whatever a plugin or a wrapper has printed. Raises LocalError."""
    lists = []
    for found in _LIST_START.finditer(printed):
        with suppress(ValueError, RecursionError, msgspec.ValidationError):
            value, _ = json.JSONDecoder().raw_decode(printed, found.start())
            lists.append(msgspec.convert(value, list[_Source]))
    if not lists:
        raise LocalError(
            "opencode did not tell which providers it would use: its settings have an unknown form. "
            "If they allow no other provider, start it with the lines from `meshd launch opencode --print`"
        )
    return max(lists, key=len)


def _allowed_others(sources: Sequence[_Source]) -> list[str]:
    """Return each other provider that a policy allows, with its file. The first source wins, and its last policy."""
    allowed = []
    decided = {"meshd"}
    for source in sources:
        for policy in reversed(source.info.policies):
            if policy.action != "provider.use" or policy.resource in decided:
                continue
            decided.add(policy.resource)
            if policy.effect == "allow":
                allowed.append(f"{policy.resource} by {source.path}")
            if policy.resource == "*":
                return allowed
    return allowed


def _output(program: str, environment: Mapping[str, str], *arguments: str, folder: str | None = None) -> str:
    """Return what OpenCode prints for these arguments. Raises LocalError."""
    command = f"`opencode {' '.join(arguments)}`"
    try:
        ended = subprocess.run(  # noqa: S603  # the program that the user named
            [program, *arguments],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_ANSWER_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalError(f"{command} did not tell which providers it would use: {error}") from None
    if ended.returncode:
        said = ended.stderr.strip().partition("\n")[0][:200] or f"exit status {ended.returncode}"
        raise LocalError(f"{command} did not tell which providers it would use: {said}")
    return ended.stdout
