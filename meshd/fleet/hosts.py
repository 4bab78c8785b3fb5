"""Parses a device's address and settings from the command line or a device list.

This module does no I/O. Invalid input raises UsageError.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Final

from meshd import user_text
from meshd.errors import UsageError

COMMANDS: Final = ("equip", "status", "upgrade", "remove", "rotate-key", "restart", "logs", "run", "key")
_DESTINATION: Final = re.compile(
    r"(?:(?P<user>[^@\s:,;\[\]]+)@)?(?:\[(?P<six>[^\s\[\]]+)\]|(?P<host>[^@:,;\s\[\]]+))(?::(?P<port>\d+))?"
)
_HOST_RANGE: Final = re.compile(r"(\d+\.){3}\d+[/-][\d.]+|.*[{}*].*")


@dataclass(frozen=True, slots=True)
class DeviceOptions:
    """The options that are saved for each device: -i, --jump, --python and --engine.

    None means that an option was not given, and "" that it was cleared.
    """

    identity: str | None = None
    jump: str | None = None
    python: str | None = None
    engine: bool | None = None

    def over(self, defaults: DeviceOptions) -> DeviceOptions:
        """Return these options, with each unset one taken from ``defaults``."""
        return replace(defaults, **{name: value for name, value in asdict(self).items() if value is not None})


@dataclass(frozen=True, slots=True)
class Device:
    """One machine and its own settings. ``flags`` are for `meshd start`; ``layers`` pins a range."""

    host: str
    user: str | None = None
    port: int | None = None
    layers: str | None = None
    capacity_mb: int | None = None
    flags: tuple[str, ...] = ()
    options: DeviceOptions = DeviceOptions()

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return (f"{self.user}@" if self.user else "") + host + (f":{self.port}" if self.port else "")

    @property
    def where(self) -> tuple[str, str | None, int | None]:
        """The normalised host, user and port, which identify a device however its address was written."""
        host = str(ipaddress.ip_address(self.host)) if _is_address(self.host) else self.host.lower().removesuffix(".")
        return host, self.user, None if self.port == 22 else self.port

    @property
    def has_settings(self) -> bool:
        return self.layers is not None or self.capacity_mb is not None or bool(self.flags)

    def at(self, other: Device) -> Device:
        """Return a copy of this device that has the host, user and port of ``other``."""
        return replace(self, host=other.host, user=other.user, port=other.port)


def parse(text: str) -> Device:
    """Parse ``USER@HOST[:PORT]``. The user defaults to ssh's configuration; IPv6 with a port needs brackets."""
    plain = user_text.plain(text).removeprefix("ssh://").rstrip("/")
    user, at, host = plain.rpartition("@")
    found = _DESTINATION.fullmatch(f"{user}{at}[{host}]" if ":" in host and _is_address(host) else plain)
    # Reject a leading dash, because ssh would interpret the name as an option.
    if (
        found is None
        or (found["host"] or found["six"]).startswith("-")
        or (found["user"] or "").startswith("-")
        or (found["six"] and not _is_address(found["six"]))
    ):
        raise UsageError(f"{text.strip()!r} is not USER@HOST[:PORT]")
    if _HOST_RANGE.fullmatch(found["host"] or ""):
        raise UsageError(
            f"{found['host']!r} is a range of hosts; name each, or write 10.0.0.[1:4] or pi[1:3] in a list"
        )
    # The resolver would read 10.0.1 or 010.0.0.1 as some other machine's address.
    if re.fullmatch(r"[\d.]{4,}", found["host"] or "") and not _is_address(found["host"]):
        raise UsageError(
            f"{found['host']!r} is not an IP address, which is four numbers up to 255, without leading zeros"
        )
    try:
        port = parse_port(found["port"]) if found["port"] else None
    except ValueError as error:
        raise UsageError(f"{text.strip()!r}: {error}") from None
    return Device(found["six"] or found["host"], found["user"], port)


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def parse_port(text: str) -> int:
    """Parse a TCP port. Raises ValueError."""
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= 65535):
        raise ValueError(f"{text!r} is not a port (a number from 1 to 65535)")
    return int(text)


def settings_of(flags: Sequence[str], where: str) -> dict[str, str | bool]:
    """Convert `meshd start` flags to meshd.toml keys: ``--kv-reserve 0.3 --no-mdns`` -> kv_reserve, mdns.

    The device's meshd validates the values. Raises UsageError for an argument that is not a flag.
    """
    found: dict[str, str | bool] = {}
    words = list(flags)
    while words:
        word = words.pop(0)
        if not re.fullmatch(r"--[A-Za-z][\w-]*(=.*)?", word):
            raise UsageError(f"{where}: {word!r} is not a flag of meshd start")
        name, has_value, value = word[2:].partition("=")
        key = name.lower().replace("-", "_")
        if has_value:
            found[key] = value
        elif words and not words[0].startswith("--"):
            found[key] = words.pop(0)
        elif key.startswith("no_"):
            found[key.removeprefix("no_")] = False
        else:
            found[key] = True
    return found
