"""Helpers that write grammars in llguidance's dialect of Lark. This module does no I/O.

llguidance's lexer is greedy and never backtracks. No terminal may therefore end in an optional part that begins like
the text after it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable
from typing import Final

# Whitespace is bounded, because a model whose preferred token is forbidden may otherwise generate it forever.
_SPACE: Final = r"(?:[ \t]{1,4}|[ \t]?(?:\r?\n){1,3}[ \t]{0,40})"
# These are the units of a Python regex: an escape, a class, the start of a group, a quantifier or a character.
_REGEX_UNIT: Final = re.compile(
    r"\\s\*\+?|\\.|\[(?:\\.|[^\]\\])+\]|\(\?P=\w+\)|\((?:\?(?:P<\w+>|<!|[:=]))?|(?:[*+?]|\{[\d,]+\})[+?]?|.", re.DOTALL
)
_SPELLINGS: Final = {"/": r"\x2f", r"\/": r"\x2f", r"\d": "[0-9]", r"\w": "[0-9A-Za-z_]"}


class Rules:
    """The definitions of one grammar. ``W`` is whitespace, ``w`` optional whitespace, and ``TEXT`` any text."""

    def __init__(self) -> None:
        self._lines = [f"W: /{_SPACE}/", "w: W?", "TEXT: /(?s:.*)/"]
        self._names: dict[Hashable, str] = {}

    def terminal(self, body: str) -> str:
        """Return the name of a terminal that matches ``body``."""
        return self._define("T", body, lambda _: f": {body}")

    def rule(self, body: str) -> str:
        """Return the name of a rule that matches ``body``."""
        return self._define("r", body, lambda _: f": {body}")

    def recursive(self, key: Hashable, body: Callable[[], str]) -> str:
        """Return the name of the rule for ``key``. ``body`` is called once, and may ask for the same rule."""
        return self._define("v", key, lambda _: f": {body()}")

    def parametric(self, alternatives: Callable[[str], Iterable[str]]) -> str:
        """Return the name of a new rule with a parameter of 64 bits. ``alternatives`` receives that name."""
        return self._define("p", alternatives, lambda name: "::_: " + "\n | ".join(alternatives(name)))

    def without(self, part: str) -> str:
        """Return a terminal for any text that does not contain the terminal ``part``."""
        return self.terminal(f"TEXT & ~(TEXT ({part}) TEXT)")

    def source(self, start: str) -> str:
        """Return the whole grammar, which matches ``start``."""
        return "\n".join([f"start: {start}", *self._lines])

    def _define(self, prefix: str, key: Hashable, definition: Callable[[str], str]) -> str:
        if (prefix, key) not in self._names:
            name = self._names[prefix, key] = f"{prefix}{len(self._names)}"
            self._lines.append(name + definition(name))
        return self._names[prefix, key]


def either(alternatives: Iterable[str]) -> str:
    """Return an expression that matches any of the non-empty ``alternatives``, or "" if there are none."""
    distinct = [each for each in dict.fromkeys(alternatives) if each]
    return f"({' | '.join(distinct)})" if distinct else ""


def regex(pattern: str, *, consume_lookahead: bool = False, **groups: str) -> str:
    """Translate a Python regex of a `ToolFormat` into a Lark regex.

    ``groups`` holds the regexes that replace named groups and the references to them. Lookarounds are dropped, unless
    ``consume_lookahead`` makes the lookaheads part of the match.
    """
    return f"/{_translated(pattern, groups, consume_lookahead=consume_lookahead)}/"


def _translated(pattern: str, groups: dict[str, str], *, consume_lookahead: bool = False) -> str:
    stack = [[""]]  # Each open group has its opening unit, and then its translated units.
    for unit in _REGEX_UNIT.findall(pattern):
        if unit.startswith("(?P="):
            stack[-1].append(f"(?:{_translated(groups[unit[4:-1]], {})})")
        elif unit.startswith("("):
            stack.append([unit])
        elif unit == ")":
            opening, *inner = stack.pop()
            if (name := opening[4:-1]) in groups:
                inner = [_translated(groups[name], {})]
            if opening != "(?<!" and (opening != "(?=" or consume_lookahead):
                stack[-1].append(f"(?:{''.join(inner)})")
        else:
            stack[-1].append(_unit(unit))
    return "".join(stack[0])


def _unit(unit: str) -> str:
    if unit.startswith(r"\s*"):
        return f"{_SPACE}?"
    if unit[0] in "*+?{":
        return unit[0] + unit[1:].rstrip("+?")  # Rust has no possessive quantifiers, and llguidance no lazy ones.
    if unit[-1] <= " ":
        return rf"\x{ord(unit[-1]):02x}"
    return respelled(unit)


def respelled(pattern: str) -> str:
    """Return a regex with its slashes escaped, and ASCII classes in place of Unicode ones, which compile slowly."""
    return re.sub(r"\\.|/", lambda unit: _SPELLINGS.get(unit[0], unit[0]), pattern)
