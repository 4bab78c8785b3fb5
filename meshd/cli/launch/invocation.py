"""Builds an agent's command line, environment and settings files, merged with the user's own settings."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from itertools import islice, pairwise, takewhile
from pathlib import PurePath
from urllib.parse import urlsplit

from meshd.cli.launch.agents import Agent, AgentTarget
from meshd.errors import UsageError


@dataclass(frozen=True, slots=True)
class AgentInvocation:
    """The arguments, variables and files for one launch of an agent. It contains no API key, so it is safe to print."""

    agent: Agent
    arguments: Sequence[str]
    variables: Mapping[str, str]
    unset: Sequence[str]
    files: Mapping[PurePath, str]

    def environment(self, inherited: Mapping[str, str], key: str | None) -> dict[str, str]:
        """Return the agent's full environment. A missing API key gets a placeholder, so that the agent asks for no login."""
        kept = {name: value for name, value in inherited.items() if name not in self.unset}
        variables = {**kept, **self.variables, self.agent.key_variable: key or "none"}
        name = self.agent.settings_variable
        if name and inherited.get(name, "").strip():
            variables[name] = json.dumps(_overlaid(_settings(name, inherited[name]), json.loads(self.variables[name])))
        return variables

    def over(self, own: str) -> AgentInvocation:
        """Return a copy whose settings files also include the user's JSON settings, `own`. Raises UsageError."""
        below = _settings(f"the value of {self.agent.settings_file_flag}", own)
        files = {
            path: json.dumps(_overlaid(below, json.loads(text), joins_lists=True)) for path, text in self.files.items()
        }
        return replace(self, files=files)

    @property
    def command(self) -> str:
        """The command line, quoted for a POSIX shell."""
        return shlex.join([self.agent.program, *self.arguments])

    def preparation(self) -> str:
        """Return the POSIX shell commands to run before `command`. They read the API key from MESHD_API_KEY."""
        lines = [
            *(f"unset {name}" for name in self.unset),
            *(f"export {name}={shlex.quote(value)}" for name, value in self.variables.items()),
            f'export {self.agent.key_variable}="${{MESHD_API_KEY:-none}}"',
            *(f"cat > {shlex.quote(str(path))} <<'END'\n{text}\nEND" for path, text in self.files.items()),
        ]
        return "\n".join(lines)


def invocation(
    agent: Agent, target: AgentTarget, given: Sequence[str], inherited: Mapping[str, str]
) -> AgentInvocation:
    """Build an agent's invocation from the user's arguments (`given`) and environment (`inherited`)."""
    past_proxies = _past_proxies(target.url, inherited)
    setup = agent.setup(replace(target, past_proxies=past_proxies))
    variables = {**setup.variables, **past_proxies, **target.trust}
    unset = [name for name in inherited if any(fnmatchcase(name, pattern) for pattern in agent.unset)]
    arguments = [*setup.arguments, *_settings_first(given, agent.setting_flags)]
    return AgentInvocation(agent, arguments, variables, unset, setup.files)


def refuse_detours(agent: Agent, given: Sequence[str]) -> None:
    """Raise UsageError if an argument would make the agent use a provider other than the room."""
    words = list(takewhile(lambda word: word != "--", given))
    flags = [word for word in words if word.startswith("-")]
    settings = [value for flag, value in pairwise(words) if flag in agent.setting_flags]
    settings += [word.removeprefix(flag).lstrip("=") for word in flags for flag in agent.setting_flags]
    for word in (*flags, *settings, subcommand(agent, words)):
        name = word.partition("=")[0].strip()
        if name in agent.elsewhere:
            raise UsageError(
                f"with `{name}`, {agent.program} would not use this room: leave that "
                f"argument out, or start {agent.program} without `meshd launch`"
            )


def subcommand(agent: Agent, given: Sequence[str]) -> str:
    """Return the first argument that is neither a flag nor a flag's value, or "" if there is none.

    An argument after an unknown flag is treated as that flag's value, unless it is a known subcommand.
    """
    for before, word in pairwise(["", *takewhile(lambda word: word != "--", given)]):
        if word.startswith("-") or before in agent.value_flags:
            continue
        may_be_value = before.startswith("-") and "=" not in before
        if not may_be_value or word in (*agent.subcommands, *agent.elsewhere):
            return word
    return ""


def without_settings_file(agent: Agent, given: Sequence[str]) -> tuple[list[str], str | None]:
    """Remove the user's settings file flag, which would override meshd's settings file.

    Return the remaining arguments and the flag's last value. Raises UsageError.
    """
    flag = agent.settings_file_flag
    others: list[str] = []
    value = None
    words = iter(given)
    for word in words:
        if word == "--":
            others += [word, *words]
        elif flag and word.partition("=")[0] == flag:
            value = next(words, "") if word == flag else word.partition("=")[2]
            if not value:
                raise UsageError(f"{flag} needs a file or JSON")
        else:
            others.append(word)
    return others, value


def _settings(source: str, text: str) -> dict[str, object]:
    """Parse `text` as a JSON object. Raises UsageError."""
    with suppress(ValueError, RecursionError):
        if isinstance(settings := json.loads(text), dict):
            return settings
    raise UsageError(
        f"{source} is not a JSON object without comments, so the room's settings cannot be added to it; "
        "remove any comments, and check its syntax"
    )


def _overlaid(below: object, above: object, *, joins_lists: bool = False) -> object:
    """Return the deep merge of two JSON values, in which ``above`` wins."""
    if isinstance(below, dict) and isinstance(above, dict):
        return below | {
            name: _overlaid(below.get(name), value, joins_lists=joins_lists) for name, value in above.items()
        }
    if joins_lists and isinstance(below, list) and isinstance(above, list):
        return [*below, *above]
    return above


def _settings_first(given: Sequence[str], flags: tuple[str, ...]) -> list[str]:
    """Move `flags` and their values to the front, where they extend meshd's settings instead of replacing them."""
    with_value = tuple(f"{flag}=" if flag.startswith("--") else flag for flag in flags)
    settings: list[str] = []
    others: list[str] = []
    words = iter(given)
    for word in words:
        if word == "--":
            others += [word, *words]
        elif word in flags:
            value = list(islice(words, 1))
            (settings if value else others).extend([word, *value])
        elif word.startswith(with_value):
            settings.append(word)
        else:
            others.append(word)
    return [*settings, *others]


def _past_proxies(url: str, inherited: Mapping[str, str]) -> dict[str, str]:
    """Return `NO_PROXY` variables that include the node. They are always set, as a proxy may be configured system-wide."""
    names = ("no_proxy", "NO_PROXY")
    hosts = [host for name in names for host in inherited.get(name, "").replace(",", " ").split()]
    exempt = ["*"] if "*" in hosts else dict.fromkeys([*hosts, urlsplit(url).hostname or ""])
    return dict.fromkeys(names, ",".join(exempt))
