"""An agent's command, variables and files, joined with the user's own. Pure."""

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
    """One start of an agent. It holds no key, so it may be shown."""

    agent: Agent
    arguments: Sequence[str]
    variables: Mapping[str, str]
    unset: Sequence[str]
    files: Mapping[PurePath, str]

    def environment(self, inherited: Mapping[str, str], key: str | None) -> dict[str, str]:
        """Return all of the agent's variables. Without some key, agents would ask for a login."""
        kept = {name: value for name, value in inherited.items() if name not in self.unset}
        variables = {**kept, **self.variables, self.agent.key_variable: key or "none"}
        name = self.agent.settings_variable
        if name and inherited.get(name, "").strip():
            variables[name] = json.dumps(_overlaid(_settings(name, inherited[name]), json.loads(self.variables[name])))
        return variables

    def over(self, own: str) -> AgentInvocation:
        """Return the invocation whose file also has the user's ``own`` settings. Raises UsageError."""
        below = _settings(f"the value of {self.agent.settings_file_flag}", own)
        files = {
            path: json.dumps(_overlaid(below, json.loads(text), joins_lists=True)) for path, text in self.files.items()
        }
        return replace(self, files=files)

    @property
    def command(self) -> str:
        """The program and its arguments, for a POSIX shell."""
        return shlex.join([self.agent.program, *self.arguments])

    def preparation(self) -> str:
        """Return the lines of a POSIX shell that come before `command`, with the key from MESHD_API_KEY."""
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
    """Return how to start an agent, for a user with the arguments ``given`` and the variables ``inherited``."""
    past_proxies = _past_proxies(target.url, inherited)
    setup = agent.setup(replace(target, past_proxies=past_proxies))
    variables = {**setup.variables, **past_proxies, **target.trust}
    unset = [name for name in inherited if any(fnmatchcase(name, pattern) for pattern in agent.unset)]
    arguments = [*setup.arguments, *_settings_first(given, agent.setting_flags)]
    return AgentInvocation(agent, arguments, variables, unset, setup.files)


def refuse_detours(agent: Agent, given: Sequence[str]) -> None:
    """Raise UsageError for an argument with which the agent would not use the room."""
    words = list(takewhile(lambda word: word != "--", given))
    flags = [word for word in words if word.startswith("-")]
    settings = [value for flag, value in pairwise(words) if flag in agent.setting_flags]
    settings += [word.removeprefix(flag).lstrip("=") for word in flags for flag in agent.setting_flags]
    for word in (*flags, *settings, subcommand(agent, words)):
        name = word.partition("=")[0].strip()
        if name in agent.elsewhere:
            raise UsageError(
                f"with `{name}`, {agent.program} would not use this room: leave it out, or start {agent.program} itself"
            )


def subcommand(agent: Agent, given: Sequence[str]) -> str:
    """Return the first argument that is neither a flag nor a flag's value, or "".

    Behind an unknown flag, a word counts as its value unless it names a subcommand.
    """
    for before, word in pairwise(["", *takewhile(lambda word: word != "--", given)]):
        if word.startswith("-") or before in agent.value_flags:
            continue
        may_be_value = before.startswith("-") and "=" not in before
        if not may_be_value or word in (*agent.subcommands, *agent.elsewhere):
            return word
    return ""


def without_settings_file(agent: Agent, given: Sequence[str]) -> tuple[list[str], str | None]:
    """Return the arguments without the flag that would displace the room's file, and its last value. Raises UsageError."""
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
    """Return the JSON object in a text. Raises UsageError."""
    with suppress(ValueError, RecursionError):
        if isinstance(settings := json.loads(text), dict):
            return settings
    raise UsageError(f"{source} is not a JSON object without comments, so the room's settings cannot be added to it")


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
    """Return the arguments with ``flags`` and their values in front, where they add to the room's settings."""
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
    """Return the variables that exempt the node from a proxy, which may also be set in the system's settings."""
    names = ("no_proxy", "NO_PROXY")
    hosts = [host for name in names for host in inherited.get(name, "").replace(",", " ").split()]
    exempt = ["*"] if "*" in hosts else dict.fromkeys([*hosts, urlsplit(url).hostname or ""])
    return dict.fromkeys(names, ",".join(exempt))
