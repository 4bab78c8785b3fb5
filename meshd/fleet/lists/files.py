"""Reads a list of devices in any format. Raises UsageError naming the file, the line and the cause."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from meshd import user_text
from meshd.errors import UsageError
from meshd.fleet.hosts import COMMANDS, Device, parse
from meshd.fleet.lists import ansible, sheet, tables
from meshd.fleet.lists.rows import Row, device_of
from meshd.user_text import Unreadable


def gather(words: Iterable[str], file: Path | None, ignored: list[str] | None = None) -> list[Device]:
    """Return all named devices, deduplicated. The file's settings also apply to a device named on the command line."""
    named = [*map(parse, words), *(read_file(file, ignored) if file is not None else [])]
    return list({device.where: device for device in named}.values())


def read_file(path: Path, ignored: list[str] | None = None) -> list[Device]:
    """Return a file's devices. A file without any is refused. The names of unused columns are added to ``ignored``."""
    if path.suffix.lower() in (".xlsx", ".xls", ".ods", ".numbers"):
        raise UsageError(f"{path} is a workbook; save its sheet as CSV")
    try:
        found = devices_in(user_text.read(path), toml=path.suffix.lower() == ".toml", ignored=ignored)
    except OSError as error:
        raise UsageError(f"-f {path}: {error.strerror or error}") from None
    except Unreadable as error:
        raise UsageError(f"{path}, {error}") from None
    if not found:
        raise UsageError(f"{path} names no device; without -f and names a command means every device of the fleet")
    return found


def devices_in(text: str, *, toml: bool = False, ignored: list[str] | None = None) -> list[Device]:
    """Parse a list, detecting its format. Raises Unreadable."""
    text = re.sub(r"(?m)^```\w*$", "", user_text.visible(text))  # Strip code fences that were copied from Markdown.
    found: dict[object, tuple[str, Device]] = {}
    for where, values in tables.rows(text) if toml else _rows(text, [] if ignored is None else ignored):
        device = device_of((where, values))
        if str(device) in COMMANDS:
            raise Unreadable(f"{where}: {device} is a command; a host of this name is given as USER@{device}")
        before, first = found.setdefault(device.where, (where, device))
        if first.at(device) != device:
            raise Unreadable(f"{where}: {device} has other settings in {before}; keep one of the two")
    return [device for _, device in found.values()]


def _rows(text: str, ignored: list[str]) -> Iterable[Row]:
    number, first = next(user_text.entries(text), (0, ""))
    if re.fullmatch(r'---|\w+:|- .*|\{.*|\[\s*([{"].*)?', first):
        raise Unreadable(f"line {number}: YAML and JSON are not read; use one host a line, CSV, Ansible's INI or TOML")
    if tables.is_toml(text):
        return tables.rows(text)
    return ansible.rows(text) if ansible.is_inventory(text) else sheet.rows(text, ignored)
