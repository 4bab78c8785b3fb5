"""Parses Ansible INI inventories, including groups, group variables, child groups and host ranges.

This module does no I/O. Invalid input raises Unreadable.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from meshd import user_text
from meshd.fleet.lists.rows import Row, key_of
from meshd.user_text import Unreadable

MAX_HOSTS: Final = 4096  # One host pattern may expand to at most this many hosts.
_SECTION: Final = re.compile(r"\[([\w.-]+)(?::(vars|children))?\]\s*([#;].*)?")
_RANGE: Final = re.compile(r"\[(?:(\d{1,9}):(\d{1,9})|([a-z]):([a-z]))(?::([1-9]\d{0,8}))?\]")
_JUMP: Final = re.compile(r"(?:ProxyJump[= ]|-J ?)[\"']?([^\s\"']+)")


def is_inventory(text: str) -> bool:
    """Return whether the text looks like an Ansible inventory: it has a group, a host range or a host with variables."""
    return any(
        _SECTION.fullmatch(user_text.plain(line)) or re.match(rf"[^\s,;]+\s+\w+=|[^\s,;]*{_RANGE.pattern}", line)
        for _, line in user_text.entries(text)
    )


def rows(text: str) -> Iterator[Row]:
    """Yield every host once. Host variables override group variables, which override those of parent groups."""
    hosts: dict[str, tuple[int, dict[str, str], set[str]]] = {}
    shared: dict[str, dict[str, str]] = defaultdict(dict)
    parents: dict[str, set[str]] = defaultdict(set)
    group, kind = "ungrouped", None
    for number, line in user_text.entries(re.sub(r"(?m)^[ \t]*;", "#", text)):
        try:
            if section := _SECTION.fullmatch(user_text.plain(line)):
                group, kind = section[1], section[2]
            elif kind == "vars":
                shared[group] |= _variables([re.sub(r"\s#.*", "", line)])
            elif kind == "children":
                parents[user_text.plain(line.split()[0])].add(group)
            else:
                pattern, *words = user_text.split_words(line, comments=True)
                for name in _expand(user_text.plain(pattern)):
                    _, own, groups = hosts.setdefault(name, (number, {}, set()))
                    own |= _variables(words)
                    groups.add(group)
        except ValueError as error:
            raise Unreadable(f"line {number}: {error}") from None
    for name, (number, own, groups) in hosts.items():
        values = {key: value for each in _lineage(groups, parents) for key, value in shared[each].items()}
        if with_port := re.fullmatch(r"[^:]+:(\d+)", name):
            values["port"] = with_port[1]
        values |= own
        # A local connection means Ansible's control machine, which is skipped.
        if values.pop("connection", "") != "local":
            yield f"line {number}", {"host": name, **values}


def _lineage(groups: set[str], parents: Mapping[str, set[str]]) -> list[str]:
    """Return the groups and their ancestors, the most distant first."""
    depths: dict[str, int] = {}
    for depth in range(len(parents) + 1):  # The loop is bounded, because groups may contain each other.
        depths |= dict.fromkeys(groups - {"all"}, depth)
        groups = {parent for group in groups for parent in parents.get(group, ())}
    return ["all", *sorted(depths, key=lambda group: (-depths[group], group))]


def _variables(words: Sequence[str]) -> dict[str, str]:
    """Return the variables that concern mass-equip. The others belong to playbooks."""
    found = {}
    for word in words:
        name, equals, value = (user_text.unquoted(part.strip()) for part in word.partition("="))
        if not equals:
            raise ValueError(f"{word!r} is not NAME=VALUE")
        name = name.lower()
        ours = name.startswith(("ansible_", "meshd_")) or name in ("layers", "capacity_mb")
        if name == "ansible_connection":
            found["connection"] = value
        elif name in ("ansible_ssh_common_args", "ansible_ssh_extra_args") and (
            jump := _JUMP.search(user_text.plain(value))
        ):
            found["jump"] = jump[1]
        elif ours and (key := key_of(name)) and not (key == "python" and value.startswith("auto")):
            if "{{" in value:
                raise ValueError(f"{name} is a template, which only Ansible can fill in; write its value")
            found[key] = value
    return found


def _expand(pattern: str) -> list[str]:
    """Expand a range of hosts: ``pi[01:03]`` is pi01, pi02 and pi03."""
    names, position = [""], 0
    for found in _RANGE.finditer(pattern):
        first, last = (int(found[1]), int(found[2])) if found[1] else (ord(found[3]), ord(found[4]))
        values = range(first, last + 1, int(found[5] or 1))
        if not 0 < len(values) * len(names) <= MAX_HOSTS:
            raise ValueError(f"{pattern!r} must name 1 to {MAX_HOSTS} hosts")
        parts = [str(value).zfill(len(found[1])) if found[1] else chr(value) for value in values]
        names = [name + pattern[position : found.start()] + part for name in names for part in parts]
        position = found.end()
    return [name + pattern[position:] for name in names]
