"""Renders the ``template`` field of Ollama's ``/api/generate`` with a subset of Go's template syntax.

The subset covers variables, ``if`` on a variable, ``else``, comments and whitespace trimming. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from meshd.api.dialects.request import unsupported
from meshd.api.fields import Fields

# A template may contain at most this many {{ ... }} actions.
_MAX_ACTIONS: Final = 256
# This is the maximum length of the rendered prompt. A template can repeat its input many times.
_MAX_CHARS: Final = 1 << 23
_VARIABLES: Final = (".System", ".Prompt", ".Suffix", ".Response")
_ADVICE: Final = f"only {', '.join(_VARIABLES)}, if and else are read. Format the prompt yourself and set raw"
_COMMENT: Final = re.compile(r"/\*.*\*/", re.DOTALL)


def rendered(fields: Fields) -> str:
    """Render the request's ``template`` up to ``.Response``, and return the prompt. Raises CallerError."""
    values = {name: "" if name == ".Response" else fields.text(name[1:].lower()) for name in _VARIABLES}
    try:
        pieces = list(_pieces(fields.text("template"), values))
    except ValueError:
        raise unsupported(fields, "template", _ADVICE) from None
    if sum(map(len, pieces)) > _MAX_CHARS:
        raise unsupported(fields, "template", f"its prompt has more than {_MAX_CHARS} characters")
    return "".join(pieces)


def _pieces(template: str, values: dict[str, str]) -> Iterator[str]:
    """Yield the prompt's parts. Raises ValueError for an action that is unknown or out of place."""
    conditions: list[bool] = []  # This stack holds the condition of each open ``if`` block.
    has_ended = False
    for text, action in _split(template):
        is_shown = all(conditions) and not has_ended
        if is_shown:
            yield text
        has_ended |= action == ".Response" and not values[".Suffix"]
        match action.split():
            case [name] if name in values:
                if is_shown:
                    yield values[name]
            case ["if", name] if name in values:
                conditions.append(bool(values[name]))
            case ["else"] if conditions:
                conditions[-1] = not conditions[-1]
            case ["end"] if conditions:
                conditions.pop()
            case [_, *_] if not _COMMENT.fullmatch(action):
                raise ValueError(action)
    if conditions:
        raise ValueError("an if has no end")


def _split(template: str) -> Iterator[tuple[str, str]]:
    """Yield pairs of literal text and the template action after it. The last action is empty. Raises ValueError."""
    text, *parts = template.split("{{")
    if len(parts) > _MAX_ACTIONS:
        raise ValueError("too many actions")
    for part in parts:
        action, following = part.split("}}", 1)
        yield text.rstrip() if action.startswith("-") else text, action.strip("-").strip()
        text = following.lstrip() if action.endswith("-") else following
    yield text, ""
