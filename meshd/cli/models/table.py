"""The table of models that ``list``, ``ps`` and ``models`` print."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from meshd.cli.shared.common import plain_table
from meshd.models.dtypes import SAFETENSORS
from meshd.models.names import quantisation_in, short_name

_COLUMN_GAP: Final = 2
# This is the minimum width of the last column, which may wrap between words but is hard to read if narrower.
_MIN_WRAPPED_WIDTH: Final = 12

_Rows = Sequence[Mapping[str, str | None]]


def quantisation_label(name: str, declared: str | None, dtype: str | None) -> str | None:
    """Return the quantisation to display: the declared one, else the one in the model's name, else ``dtype``.

    ``dtype`` is the last resort, because a GGUF file may mix several tensor types.
    """
    return declared or (None if dtype in SAFETENSORS else quantisation_in(name)) or dtype


class ModelsTable:
    """Renders rows whose first column is a model's name, without breaking a name or dropping a value.

    A narrow terminal shows only the short names. If that is still too wide, each model is printed as a block of lines.
    """

    def __init__(self, rows: _Rows) -> None:
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        heading, *others = self._rows[0]
        names = [row[heading] or "" for row in self._rows]
        shorts = [short_name(name, names) or name for name in names]
        pairs = list(zip(shorts, self._rows, strict=True))
        with_both = [{heading: row[heading], "short name": short, **row} for short, row in pairs]
        with_short = [{**row, heading: short} for short, row in pairs]
        if not console.is_terminal or _min_width(with_both) <= options.max_width:
            rows = with_short if shorts == names else with_both
            yield _unbroken(rows) if console.is_terminal else plain_table(rows)
        elif _min_width(with_short) <= options.max_width:
            yield _unbroken(with_short)
        else:
            for short, row in pairs:
                yield Text(short, style="bold")
                yield from (Text(f"  {key}: {row[key]}") for key in others if row[key])


def _min_width(rows: _Rows) -> int:
    """Return the width that the table needs if only its last column wraps."""
    *fixed, last = ([heading, *(row[heading] or "-" for row in rows)] for heading in rows[0])
    longest_word = max(map(cell_len, " ".join(last).split()))
    return sum(max(map(cell_len, cells)) + _COLUMN_GAP for cells in fixed) + max(longest_word, _MIN_WRAPPED_WIDTH)


def _unbroken(rows: _Rows) -> Table:
    table = plain_table(rows)
    for column in table.columns[:-1]:
        column.no_wrap = True
    return table
