"""Keeps OpenCode 2 to the room, which its settings alone cannot do.

It hands prompts to a background server, which has the settings of whoever started it. And a list of providers in the
user's files outranks the room's, so that it falls back to one of those.
"""

from __future__ import annotations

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
from meshd.errors import LocalError

_STANDALONE: Final = "--standalone"
_SERVERS: Final = (["acp"], ["serve"])  # these subcommands are a private server, and refuse the flag
# Previews of any version call themselves 0.0.0.
_VERSION: Final = re.compile(r"^(?:opencode )?v?(?!0\.0\.0)([0-9]{1,9})\.[0-9]+\.[0-9]", re.MULTILINE)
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


def confined(start: AgentInvocation, key: str | None) -> AgentInvocation:
    """Return the invocation with a private server, unless OpenCode is known to be older than version 2.

    Raises LocalError if it could still use another provider.
    """
    program = shutil.which(start.agent.program)
    environment = start.environment(os.environ, key)
    version = _major_version(program, environment) if program else None
    if version is None:
        warn(f"the version of opencode is not known, so it gets {_STANDALONE}, which version 1 refuses")
    elif version < 2:
        return start
    if program:
        _refuse_other_providers(program, environment, _project(start.arguments))
    if subcommand(start.arguments) in _SERVERS:
        return start
    words = list(takewhile(lambda word: not word.startswith("-"), start.arguments))  # 2.1 wants it behind a subcommand
    return replace(start, arguments=[*words, _STANDALONE, *start.arguments[len(words) :]])


def _major_version(program: str, environment: Mapping[str, str]) -> int | None:
    with suppress(LocalError):
        if found := _VERSION.search(_output(program, environment, "--version")):
            return int(found[1])
    return None


def _project(arguments: Sequence[str]) -> str | None:
    """Return the folder in which the arguments have OpenCode start, and whose settings it reads."""
    takes_folder = subcommand(arguments) != ["run"]
    return next(filter(os.path.isdir, reversed(arguments)), None) if takes_folder else None


def _refuse_other_providers(program: str, environment: Mapping[str, str], project: str | None) -> None:
    # Not `opencode models`, which gives up after five seconds on a slow device.
    printed = _output(program, environment, "api", "config.get", _STANDALONE, folder=project)
    try:
        sources = msgspec.json.decode(printed, type=list[_Source])
    except msgspec.DecodeError:
        warn("the settings of opencode have an unknown form, so check that they allow no other provider")
        return
    if allowed := _allowed_others(sources):
        raise LocalError(
            f"opencode could send your code to {', '.join(allowed)}, which outranks the room's settings: "
            "take `enabled_providers` or those `policies` out there, and use `disabled_providers`"
        )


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
