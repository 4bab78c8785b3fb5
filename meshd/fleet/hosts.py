"""The device inventory, from the command line or a list, CSV or TOML file. Raises UsageError naming the line or key."""

from __future__ import annotations

import csv
import dataclasses
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from meshd import user_text
from meshd.errors import UsageError
from meshd.vocabulary import LayerRange

_KEYS: Final = frozenset({"host", "user", "port", "layers", "capacity_mb", "flags"})
_ALIASES: Final = {"hostname": "host", "address": "host", "ip": "host", "ip_address": "host", "username": "user"}
_COLUMNS: Final = "host,user,port,layers,capacity_mb,flags"
_DESTINATION: Final = re.compile(
    r"(?:(?P<user>[^@\s:,;\[\]]+)@)?(?:\[(?P<six>[^\s\[\]]+)\]|(?P<host>[^@:,;\s\[\]]+))(?::(?P<port>\d+))?"
)


@dataclass(frozen=True, slots=True)
class Device:
    """One machine and its own settings. ``flags`` are for `meshd start`; ``layers`` pins a range."""

    host: str
    user: str | None = None
    port: int | None = None
    layers: str | None = None
    capacity_mb: int | None = None
    flags: tuple[str, ...] = ()

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return (f"{self.user}@" if self.user else "") + host + (f":{self.port}" if self.port else "")

    @property
    def where(self) -> tuple[str, str | None, int | None]:
        """The key that identifies a device across lists."""
        return self.host, self.user, self.port


def parse(text: str) -> Device:
    """Parse ``USER@HOST[:PORT]``. The user defaults to ssh's configuration; IPv6 addresses go in brackets."""
    found = _DESTINATION.fullmatch(text.strip().removeprefix("ssh://").rstrip("/"))
    # A leading dash would be an option to ssh.
    if (
        found is None
        or (found["host"] or found["six"]).startswith("-")
        or (found["user"] or "").startswith("-")
        or (found["six"] and not _is_ipv6(found["six"]))
    ):
        raise UsageError(f"{text.strip()!r} is not USER@HOST[:PORT]")
    try:
        port = _port(found["port"]) if found["port"] else None
    except ValueError as error:
        raise UsageError(f"{text.strip()!r}: {error}") from None
    return Device(found["six"] or found["host"], found["user"], port)


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text.partition("%")[0])
    except ValueError:
        return False
    return True


def read_file(path: Path) -> list[Device]:
    """Read devices from TOML ``[[device]]`` tables, a CSV with a header row, or a list with one device per line.

    Lists may have ``#`` comments. Raises UsageError, also for a file without devices.
    """
    try:
        text = user_text.read(path)
        lines = [entry for entry in user_text.entries(text) if not re.fullmatch("sep=.", entry[1])]  # added by Excel
        if path.suffix.lower() == ".toml" or any(line.startswith("[[") for _, line in lines):
            found = _from_toml(text, path)
        elif lines and (re.search(r"[,;\t]", lines[0][1].partition("#")[0]) or _key(lines[0][1]) == "host"):
            found = _from_csv(lines, path)
        else:
            found = [_from_line(line, f"{path}, line {number}") for number, line in lines]
    except OSError as error:
        raise UsageError(f"-f {path}: {error.strerror or error}") from None
    except user_text.Unreadable as error:
        raise UsageError(f"{path}: {error}") from None
    if not found:
        raise UsageError(f"{path} names no device; without -f and names a command means every device of the fleet")
    return found


def _from_line(line: str, where: str) -> Device:
    try:
        return parse(line.partition("#")[0])
    except UsageError as error:
        raise UsageError(f"{where}: {error.message}") from None


def _from_csv(lines: Sequence[tuple[int, str]], path: Path) -> list[Device]:
    """Parse rows separated by commas, semicolons or tabs. Unrelated columns, such as remarks, are ignored."""
    separator = max(",;\t", key=lines[0][1].count)
    rows = csv.reader((line for _, line in lines), delimiter=separator)
    columns = [_key(name) for name in next(rows)]
    if "host" not in columns:
        raise UsageError(f"{path}, line {lines[0][0]}: the first row of a table names its columns, such as {_COLUMNS}")
    found = []
    for row in rows:
        where = f"{path}, line {lines[rows.line_num - 1][0]}"
        if len(row) > len(columns):
            raise UsageError(f"{where}: {len(row)} values for {len(columns)} columns")
        filled = {name: cell.strip() for name, cell in zip(columns, row, strict=False) if cell.strip()}
        if cells := {
            name: cell for name, cell in filled.items() if name in _KEYS or user_text.did_you_mean(name, _KEYS)
        }:
            found.append(_from_table(cells, where))
    return found


def gather(words: Iterable[str], file: Path | None) -> list[Device]:
    """Return all named devices, deduplicated. The file's settings also apply to a device named on the command line."""
    listed = read_file(file) if file is not None else []
    devices = {device.where: device for device in [parse(word) for word in words]}
    devices |= {device.where: device for device in listed}
    return list(devices.values())


def _from_toml(text: str, path: Path) -> list[Device]:
    document = user_text.parse_toml(text)
    tables: Any = next(
        (value for name, value in document.items() if user_text.find_key(name, ("device", "devices"))), []
    )
    if len(document) > 1 or (document and not tables):
        raise UsageError(f"{path}: expected [[device]] tables and nothing else")
    heads = [number for number, line in user_text.entries(text) if line.startswith("[")]
    found = []
    for number, table in enumerate([tables] if isinstance(tables, dict) else tables):
        line = f", line {heads[number]}" if number < len(heads) else ""
        found.append(_from_table(table, f"{path}{line}: device {number + 1}"))
    return found


def _key(given: str) -> str:
    """Return the canonical key or column name; unknown names are unchanged."""
    return _ALIASES.get(user_text.find_key(given, _ALIASES) or "") or user_text.find_key(given, _KEYS) or given


def _from_table(given: Any, where: str) -> Device:
    if not isinstance(given, dict):
        raise UsageError(f"{where}: {given!r} is no [[device]] table")
    table = {_key(name): value for name, value in given.items()}
    unknown = sorted(set(table) - _KEYS)
    if unknown:
        near = user_text.did_you_mean(unknown[0], _KEYS) or f" (known: {', '.join(sorted(_KEYS))})"
        raise UsageError(f"{where}: unknown key {unknown[0]!r}{near}")
    if not isinstance(table.get("host"), str):
        raise UsageError(f"{where}: host is missing")
    user, layers, flags = table.get("user"), table.get("layers"), table.get("flags", [])
    for key, value in (("user", user), ("layers", layers)):
        if value is not None and not isinstance(value, str):
            raise UsageError(f"{where}: {key} = {value!r} is not text")
    try:
        named = parse(table["host"])
        named = parse(str(dataclasses.replace(named, user=user or named.user)))
    except UsageError as error:
        raise UsageError(f"{where}: {error.message}") from None
    if isinstance(flags, str):
        flags = flags.split()
    if not isinstance(flags, list) or not all(isinstance(flag, str) for flag in flags):
        raise UsageError(f'{where}: flags is not text or a list such as ["--threads", "2"]')
    if layers is not None and layers != "auto":
        try:
            LayerRange.parse(layers)
        except ValueError as error:
            raise UsageError(f"{where}: layers: {error}") from None
    port = _number(table, "port", _port, where)
    capacity_mb = _number(table, "capacity_mb", user_text.parse_mb, where)
    return Device(named.host, named.user, named.port if port is None else port, layers, capacity_mb, tuple(flags))


def _number(table: Mapping[str, Any], key: str, read: Callable[[str], int], where: str) -> int | None:
    """Parse a numeric field, which spreadsheets and users may have quoted."""
    try:
        return read(str(table[key]).removesuffix(".0")) if key in table else None
    except ValueError as error:
        raise UsageError(f"{where}: {key}: {error}") from None


def _port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and 1 <= int(text) <= 65535):
        raise ValueError(f"{text!r} is not a port")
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
