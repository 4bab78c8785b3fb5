"""Prevents OpenCode 2 from using providers other than the room, which settings alone cannot ensure.

OpenCode 2 sends prompts to a background server, which keeps the settings of the process that started it. In addition, a
provider list in the user's files overrides meshd's list, so OpenCode would fall back to one of those providers.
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
_SERVERS: Final = ("acp", "serve")  # These subcommands already run a private server, and reject --standalone.
# This extracts OpenCode's major version. Preview builds of every version report 0.0.0, so that number is not matched.
_VERSION: Final = re.compile(r"^(?:opencode )?v?(?!0\.0\.0)([0-9]{1,9})\.[0-9]+\.[0-9]", re.MULTILINE)
_OLD_VERSIONS: Final = "1.* | 0.[1-9]*"  # These shell `case` patterns match the versions before 2.
_LIST_START: Final = re.compile(r"^\[", re.MULTILINE)
_COMMAND_TIMEOUT_S: Final = 60.0


class _Policy(Struct, frozen=True):
    action: str
    resource: str
    effect: str


class _Settings(Struct, frozen=True):
    policies: tuple[_Policy, ...] = ()  # OpenCode converts its provider lists to policies.


class _Source(Struct, frozen=True):
    """A file or environment variable from which OpenCode loads settings."""

    path: str = "OPENCODE_CONFIG_CONTENT"
    info: _Settings = _Settings()


def confined(program: str, start: AgentInvocation, key: str | None) -> AgentInvocation:
    """Return the invocation changed so that OpenCode runs its own server instead of using the shared background one.

    Versions before 2 need no change. Raises LocalError if OpenCode could still use a provider other than the room.
    """
    environment = start.environment(os.environ, key)
    version = _major_version(program, environment)
    if version is None:
        warn(
            f"the version of opencode is not known, so meshd passes {_STANDALONE}; if "
            "opencode rejects that flag (version 1 does), upgrade opencode"
        )
    elif version < 2:
        return start
    _refuse_other_providers(program, environment, _project(start))
    return _standalone(start)


def command_for_any_version(start: AgentInvocation, key: str | None) -> str:
    """Return shell code that starts any version of OpenCode. Warn if the installed version could use another provider."""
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
    """Add `--standalone` after all subcommands, as OpenCode 2.1 requires, without separating a flag from its value."""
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
    """Return the project folder given in the arguments, if any. OpenCode also loads settings from it."""
    takes_folder = subcommand(start.agent, start.arguments) != "run"
    return next(filter(os.path.isdir, reversed(start.arguments)), None) if takes_folder else None


def _refuse_other_providers(program: str, environment: Mapping[str, str], project: str | None) -> None:
    # `opencode models` is not used, because it times out after five seconds on a slow device.
    printed = _output(program, environment, "api", "config.get", _STANDALONE, folder=project)
    if allowed := _allowed_others(_sources(printed)):
        raise LocalError(
            f"opencode could send your code to {', '.join(allowed)}, which overrides the "
            "room's settings: remove `enabled_providers` or those `policies` from that "
            "opencode configuration, and use `disabled_providers` instead"
        )


def _sources(printed: str) -> list[_Source]:
    """Parse the list of settings sources, ignoring output from plugins and wrappers. Raises LocalError."""
    lists = []
    for found in _LIST_START.finditer(printed):
        with suppress(ValueError, RecursionError, msgspec.ValidationError):
            value, _ = json.JSONDecoder().raw_decode(printed, found.start())
            lists.append(msgspec.convert(value, list[_Source]))
    if not lists:
        raise LocalError(
            "cannot check that opencode would send your code only to this room: its "
            "settings have an unknown form. If they allow no other model provider, start "
            "opencode with the lines from `meshd launch opencode --print`"
        )
    return max(lists, key=len)


def _allowed_others(sources: Sequence[_Source]) -> list[str]:
    """Return the providers other than meshd that a policy allows, each with the file that allows it.

    Earlier sources take precedence. Within a source, later policies do.
    """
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
        ended = subprocess.run(  # noqa: S603 - The user chose this program.
            [program, *arguments],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalError(
            "cannot check that opencode would send your code only to this room, because "
            f"{command} failed: {error}. Fix that command, then try again"
        ) from None
    if ended.returncode:
        output = ended.stderr.strip().partition("\n")[0][:200] or f"exit status {ended.returncode}"
        raise LocalError(
            "cannot check that opencode would send your code only to this room, because "
            f"{command} failed: {output}. Fix that command, then try again"
        )
    return ended.stdout
