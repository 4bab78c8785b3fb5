"""Parses device lists that have one device per line: plain text, and CSV with or without a header row.

This module does no I/O. Invalid input raises Unreadable.
"""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Final

from meshd import user_text
from meshd.fleet.lists.rows import HOST_KEYS, KEYS, Row, key_of
from meshd.user_text import Unreadable

Record = tuple[int, list[str]]  # A record is a line number and that line's cells.

_ADD_HEADER: Final = "add a first row that names the columns, such as host,user,port,layers,capacity_mb,flags"
_ADDRESS: Final = re.compile(r"\S+@\S+|(\d+\.){3}\d+(:\d+)?|[A-Za-z][\w-]*(\.[\w-]+)+(:\d+)?|\S*::\S*")
# In a table without a header row, these patterns identify a column by what its values look like.
_SHAPES: Final = {
    "port": r"\d+([.,]00?)?",
    "layers": r"\d+(\.\.|-)\d+|auto",
    "capacity_mb": r"(?i)[\d.]+ ?([mgt]i?b?)?",
    "flags": r"--?[A-Za-z].*",
    "user": r"[a-z_][\w.-]*",
}


def rows(text: str, ignored: list[str]) -> Iterator[Row]:
    """Yield the rows. Titles above the header are skipped. The names of unrelated columns go into ``ignored``."""
    records = _records(user_text.straight_quotes(text))
    header = _header(records)
    if header is not None:
        yield from _named(records[header], records[header + 1 :], ignored)
    elif all(_only_hosts(cells) for _, cells in records):
        yield from ((f"line {number}", {"host": cell}) for number, cells in records for cell in cells if cell)
    else:
        yield from _named((0, _infer_columns(records)), records, ignored)


def _records(text: str) -> list[Record]:
    # Skip the "sep=" line that Excel adds.
    lines = [entry for entry in user_text.entries(text) if not re.fullmatch('"?sep=.?"?', entry[1])]
    bare = [re.sub(r'"[^"]*"|\s#.*', "", line) for _, line in lines]
    separator = max("\t;,|\uff0c\uff1b", key=lambda mark: sum(mark in line for line in bare))
    if not any(separator in line for line in bare):
        return [(number, [user_text.unquoted(line.partition("#")[0].strip())]) for number, line in lines]
    # The reader gets the lines unstripped, because a leading tab is an empty cell.
    kept = {number for number, _ in lines}
    raw = [line if n in kept or line.startswith(f"#{separator}") else "" for n, line in enumerate(text.split("\n"), 1)]
    reader = csv.reader(io.StringIO("\n".join(raw)), delimiter=separator, skipinitialspace=True)
    found: list[Record] = []
    start = 1
    try:
        for cells in reader:
            found.append((start, [re.sub(r"\s#.*", "", cell).strip() for cell in cells]))
            start = reader.line_num + 1
    except csv.Error as error:
        raise Unreadable(f"line {start}: {error}") from None
    if found[-1][0] < reader.line_num and "".join(raw[found[-1][0] - 1 :]).count('"') % 2:
        raise Unreadable(f"line {found[-1][0]}: a quote is not closed; add the closing quote")
    return [(number, cells) for number, cells in found if any(cells)]


def _header(records: Sequence[Record]) -> int | None:
    """Return the index of the header row, or None.

    A lone word such as "server" counts as a host. Only "host", "ip" and similar words can head a single column.
    """
    for index, (_, cells) in enumerate(records):
        if any(_ADDRESS.fullmatch(cell) for cell in cells):
            return None
        keys = {key for cell in cells if (key := key_of(cell))}
        if (keys & set(HOST_KEYS) and len(keys) > 1) or (keys & {"address", "host"} and (not index or len(cells) > 1)):
            return index
    return None


def _only_hosts(cells: Sequence[str]) -> bool:
    return not any(cells[1:]) or all("@" in cell or re.fullmatch(r"((\d+\.){3}\d+)?", cell) for cell in cells)


def _named(header: Record, records: Sequence[Record], ignored: list[str]) -> Iterator[Row]:
    line, names = header
    keys = [key for name in names if (key := key_of(name))]
    if twice := next((key for key in keys if keys.count(key) > 1 and key != "name"), None):
        raise Unreadable(f"line {line}: two columns mean {twice}; rename or delete one")
    # Keep misspelt column names, so that they are reported as errors. If there is a host column, a name column is only
    # a label.
    unused = set(KEYS) - set(keys)
    used = {name for name in names if key_of(name) or user_text.did_you_mean(name, unused, likeness=0.75)}
    if {"address", "host"} & set(keys):
        used = {name for name in used if key_of(name) != "name"}
    ignored += [name for name in names if name and name not in used]
    for number, cells in records:
        if any(cells[len(names) :]):
            raise Unreadable(
                f"line {number}: {len(cells)} values for {len(names)} columns; give one value per column, and "
                "quote values that contain the separator"
            )
        values = {name: cell for name, cell in zip(names, cells, strict=False) if cell and name in used}
        is_sum = number == records[-1][0] and re.fullmatch(r"(?i)(grand )?(total|sum):?", cells[0])
        if values and cells != names and not is_sum:
            yield f"line {number}", values


def _infer_columns(records: Sequence[Record]) -> list[str]:
    """Infer the column names of a table that has no header row from what its values look like."""
    columns = [list(filter(None, column)) for column in zip_longest(*(cells for _, cells in records))]
    # The host column has the most values that look like addresses, or else the most distinct names, since user names
    # repeat. The first column wins a tie.
    host = max(range(len(columns)), key=lambda index: _host_likeness(columns[index]))
    names = ["host" if index == host else "" for index in range(len(columns))]
    for index, column in enumerate(columns):
        if index == host or not column:
            continue
        first = user_text.plain(column[0])
        fitting = [key for key, shape in _SHAPES.items() if key not in names and re.fullmatch(shape, first)]
        # Unique values before the host column are labels or row numbers.
        labels = index < host and len(set(column)) == len(column) > 1
        if not fitting or labels:
            line = next(number for number, cells in records if any(cells[index : index + 1]))
            raise Unreadable(f"line {line}: cannot tell what column {index + 1} ({column[0]!r}) is; {_ADD_HEADER}")
        names[index] = fitting[0]
    return names


def _host_likeness(column: Sequence[str]) -> tuple[int, int]:
    values = set(map(user_text.plain, column))
    return sum(bool(_ADDRESS.fullmatch(cell)) for cell in values), sum(cell[:1].isalpha() for cell in values)
