"""Writes the manual's table of the largest models: ``python -m tests.docs.large_models [NAME...]``.

It inspects each model's full-size header as `meshd plan` does, which takes minutes for all of them.
"""

from __future__ import annotations

import sys
import tempfile
from itertools import pairwise
from pathlib import Path

from meshd.cli.measuring.plan_failure import replication_of, why_inexact
from meshd.models.download.preview import preview
from meshd.models.gguf.reader import open_gguf
from tests.docs.architectures import PAGE
from tests.models.real_shapes import FAMILIES, write_header

_BEGIN = "<!-- written by python -m tests.docs.large_models -->\n"
_END = "<!-- end -->"
COLUMNS = (
    "model",
    "layers",
    "most stages",
    "largest indivisible group",
    "KV replication",
    "exact failover",
    "q8 KV",
    "draft head",
)


def yes_or_no(condition: object) -> str:
    return "yes" if condition else "no"


def inspect(name: str) -> dict[str, str]:
    """Return a model's row, by column."""
    with tempfile.TemporaryDirectory() as scratch, tempfile.TemporaryDirectory() as folder:
        model = preview(name, open_gguf(write_header(name, Path(scratch, "header.gguf"))), Path(folder))
        groups = [end - start for start, end in pairwise(model.spec.boundaries(model.stride))]
        abilities = map(yes_or_no, (not why_inexact(model), not model.no_q8, FAMILIES[name].draft_layers))
        cells = (name, model.spec.num_layers, len(groups), max(groups), replication_of(model), *abilities)
    return dict(zip(COLUMNS, map(str, cells), strict=True))


def documented() -> dict[str, dict[str, str]]:
    """Return the manual's rows, by model."""
    lines = PAGE.read_text(encoding="utf-8").partition(_BEGIN)[2].partition(_END)[0].splitlines()[2:]
    rows = (dict(zip(COLUMNS, line.strip("| ").split(" | "), strict=True)) for line in lines)
    return {row["model"]: row for row in rows}


def write(row: dict[str, str]) -> None:
    """Add or replace one row of the manual's table."""
    rows = documented() | {row["model"]: row}
    lines = [COLUMNS, ["---"] * len(COLUMNS), *(rows[name].values() for name in FAMILIES if name in rows)]
    table = "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(_BEGIN)
    PAGE.write_text(f"{before}{_BEGIN}{table}{_END}{rest.partition(_END)[2]}", encoding="utf-8")


if __name__ == "__main__":
    for family in sys.argv[1:] or FAMILIES:
        write(inspect(family))
