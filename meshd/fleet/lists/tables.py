"""Parses device lists in TOML, written as ``[[device]]`` tables, ``[device.NAME]`` tables or an array.

This module does no I/O. Invalid input raises Unreadable.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from meshd import user_text
from meshd.fleet.lists.rows import Row
from meshd.user_text import Unreadable

# This pattern matches the accepted names for the table or array that lists the devices.
_NAMES: Final = "(device|host|node|machine|server)s?"


def is_toml(text: str) -> bool:
    """Return whether the text looks like a device list in TOML."""
    return any(re.match(rf"(?i)\[\[|\[{_NAMES}\.|{_NAMES}\s*=\s*[\[\"]", line) for _, line in user_text.entries(text))


def rows(text: str) -> Iterator[Row]:
    """Yield the rows. Keys above the first table apply to every device."""
    # Rewrite all variants as [[device]]. That accepts repeated [device] tables and preserves the file's order.
    text = re.sub(rf"(?im)^[ \t]*\[\[? *{_NAMES} *\]\]?", "[[device]]", text)
    document = user_text.parse_toml(text)
    lists = [name for name, value in document.items() if re.fullmatch(f"(?i){_NAMES}", name) and _is_nested(value)]
    if document and not lists:
        raise Unreadable(f"{next(iter(document))!r} is not a list of devices; write a [[device]] table for each")
    shared = {name: value for name, value in document.items() if name not in lists}
    items = [item for name in lists for item in _items(document[name])]
    heads = [number for number, line in user_text.entries(text) if line.startswith("[")]
    for index, item in enumerate(items):
        where = (f"line {heads[index]}: " if len(heads) == len(items) else "") + f"device {index + 1}"
        if not isinstance(item, str | dict):
            raise Unreadable(f"{where}: {item!r} is not a [[device]] table")
        yield where, shared | ({"host": item} if isinstance(item, str) else item)


def _is_nested(value: Any) -> bool:
    return isinstance(value, list | dict)


def _items(value: list[Any] | dict[str, Any]) -> list[Any]:
    if isinstance(value, list):
        return value
    if all(isinstance(table, dict) for table in value.values()):
        return [{"name": name, **table} for name, table in value.items()]
    return [value]
