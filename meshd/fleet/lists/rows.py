"""Validates a row from a device list of any format, and converts it to a Device.

This module does no I/O. Invalid input raises Unreadable.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar

from meshd import user_text
from meshd.errors import UsageError
from meshd.fleet.hosts import Device, DeviceOptions, parse, parse_port
from meshd.user_text import Unreadable

Row = tuple[str, Mapping[str, Any]]
"""A row's location in the file, such as "line 3", and its values."""

KEYS: Final = ("host", "user", "port", "layers", "capacity_mb", "flags", "identity", "jump", "python")
# This maps each setting to the other column headings that are accepted for it.
_SPELLINGS: Final = {
    "address": "address addr ip ipv4 ip_address ipaddress ip_addr",
    "host": "hosts hostname host_name fqdn",
    "name": "name device devices device_name machine node server computer",
    "user": "username user_name login",
    "identity": "identity_file key_file private_key_file",
    "python": "python_interpreter",
}
_ALIASES: Final = {key: key for key in KEYS} | {word: key for key, text in _SPELLINGS.items() for word in text.split()}
HOST_KEYS: Final = ("address", "host", "name")  # The first of these keys that has a value gives the SSH host.

T = TypeVar("T")


def key_of(given: str) -> str | None:
    """Return the canonical setting name for a column heading or an inventory variable; None if it is unknown."""
    words = " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", given)))
    plain = re.sub(r"(?i)^(ansible )?(ssh )?", "", words)
    return _ALIASES.get(user_text.find_key(plain, _ALIASES) or "")


def device_of(row: Row) -> Device:
    """Validate a row of a device list, and convert it to a Device."""
    where, given = row
    try:
        return _device({_known(name): value for name, value in given.items()})
    except (ValueError, UsageError) as error:
        raise Unreadable(f"{where}: {error}") from None


def _known(name: str) -> str:
    if key := key_of(name):
        return key
    near = user_text.did_you_mean(name, KEYS) or f" (known: {', '.join(KEYS)})"
    raise ValueError(f"unknown key {name!r}{near}")


def _device(values: Mapping[str, Any]) -> Device:
    host = next(filter(None, (_text(values, key) for key in HOST_KEYS)), None)
    if host is None:
        raise ValueError("host is missing")
    named = parse(host)
    named = parse(str(Device(named.host, _text(values, "user") or named.user, named.port)))
    jump = _text(values, "jump")
    return Device(
        named.host,
        named.user,
        _value(values, "port", parse_port) or named.port,
        _value(values, "layers", _layers),
        _value(values, "capacity_mb", user_text.parse_mb),
        _flags(values.get("flags", [])),
        DeviceOptions(_text(values, "identity"), jump and user_text.plain(jump), _text(values, "python")),
    )


def _text(values: Mapping[str, Any], key: str) -> str | None:
    value = values.get(key)
    if value is None or isinstance(value, str):
        return value
    raise ValueError(f"{key} = {value!r} is not text")


def _value(values: Mapping[str, Any], key: str, read: Callable[[str], T]) -> T | None:
    """Parse a field that may be a number or text. Spreadsheets add decimals to whole numbers."""
    try:
        return read(re.sub(r"^(\d+)[.,]00?$", r"\1", user_text.plain(str(values[key])))) if key in values else None
    except ValueError as error:
        raise ValueError(f"{key}: {error}") from None


def _layers(text: str) -> str:
    found = re.fullmatch(r"\s*([0-9]{1,6})(?:\.\.|-)([0-9]{1,6})\s*", text)
    if text != "auto" and (found is None or int(found[1]) >= int(found[2])):
        raise ValueError(f"{text!r} is not a layer range such as 0..15")
    return text


def _flags(given: Any) -> tuple[str, ...]:
    flags = user_text.split_words(given) if isinstance(given, str) else given
    if not isinstance(flags, list) or not all(isinstance(flag, str) for flag in flags):
        raise ValueError('flags is not text or a list such as ["--threads", "2"]')
    return tuple(map(user_text.plain_flag, flags))
