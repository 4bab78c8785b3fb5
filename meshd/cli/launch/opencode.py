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
from typing import Final

from meshd.cli.launch.invocation import AgentInvocation, subcommand
from meshd.cli.shared.common import warn
from meshd.errors import LocalError

_STANDALONE: Final = "--standalone"
_SERVERS: Final = (["acp"], ["serve"])  # these subcommands are a private server, and refuse the flag
_VERSION: Final = re.compile(
    r"^(?:opencode )?v?(?!0\.0\.0)([0-9]{1,9})\.[0-9]+\.[0-9]", re.MULTILINE
)  # 0.0.0: a preview
_PROVIDER: Final = re.compile(r"^([^\s/]+)/\S", re.MULTILINE)
_ANSWER_S: Final = 60.0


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
    if _STANDALONE in start.arguments[:1] or subcommand(start.arguments) in _SERVERS:
        return start
    return replace(start, arguments=[_STANDALONE, *start.arguments])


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
    providers = set(_PROVIDER.findall(_output(program, environment, _STANDALONE, "models", folder=project)))
    if others := sorted(providers - {"meshd"}):
        raise LocalError(
            f"opencode could send your code to {', '.join(others)}, since your `enabled_providers` or `policies` outrank "
            "the room's: take them out of opencode.json, where `disabled_providers` may stay"
        )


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
