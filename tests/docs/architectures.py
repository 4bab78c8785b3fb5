"""Writes the table of docs/supported-models.md: ``python -m tests.docs.architectures``. It takes minutes."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from meshd.errors import ModelRefused
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore

PAGE = Path(__file__).resolve().parents[2] / "docs" / "supported-models.md"
BEGIN, END = "<!-- written by python -m tests.docs.architectures -->\n", "<!-- end -->"
VERDICTS = ("sharded", "whole", "refused")


def documented() -> dict[str, str]:
    """The page's verdict for each architecture."""
    rows = (
        row.split("|") for row in PAGE.read_text(encoding="utf-8").partition(BEGIN)[2].partition(END)[0].splitlines()
    )
    return {name: row[1].strip() for row in rows for name in re.findall("`(.+?)`", row[-2])}


def verdict_of(sources: list[Path], store: ModelStore) -> str:
    """Pull the variants of one architecture; the worst counts."""
    try:
        models = [pull(str(source), store, quantised=True) for source in sources]
    except ModelRefused:
        return "refused"
    return "sharded" if all(model.spec.boundaries(model.stride)[1:-1] for model in models) else "whole"


def table(verdicts: dict[str, str]) -> str:
    rows = ["| | count | architectures |", "|---|---|---|"]
    for verdict in VERDICTS:
        names = sorted(f"`{name}`" for name in verdicts if verdicts[name] == verdict)
        rows.append(f"| {verdict} | {len(names)} | {', '.join(names)} |")
    return "\n".join(rows) + "\n"


def write(verdicts: dict[str, str]) -> None:
    before, _, rest = PAGE.read_text(encoding="utf-8").partition(BEGIN)
    PAGE.write_text(f"{before}{BEGIN}{table(verdicts)}{END}{rest.partition(END)[2]}", encoding="utf-8")


if __name__ == "__main__":
    from tests.models.library_ggufs import library_ggufs

    with tempfile.TemporaryDirectory() as folder:
        store = ModelStore.under(Path(folder))
        write({name: verdict_of(sources, store) for name, sources in library_ggufs(Path(folder)).items()})
