"""Draws the bar charts of docs/benchmarks.md from ``results/headline.toml``: ``python -m benchmarks.charts``."""

import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.sax.saxutils import escape

from benchmarks import RESULTS

WIDTH = 760
MARGIN = 12
BARS_LEFT = 280
BARS_TOP = 60
MAX_BAR_LENGTH = 410
BAR_HEIGHT = 17
GROUP_GAP = 10
LEGEND_COLUMN = 175
# These colours are from Okabe and Ito's palette, which colour-blind readers can tell apart.
COLOURS = ("#0072b2", "#e69f00", "#009e73", "#cc79a7")


@dataclass(frozen=True)
class BarChart:
    """A horizontal bar chart with one group of bars for each row, and a dashed line at the baseline."""

    benchmark: str
    title: str
    unit: str
    series: list[str]
    rows: dict[str, list[float]]
    baseline: float | None = None

    def svg(self) -> str:
        """Return the chart as an SVG document."""
        bottom = self._top_of(len(self.rows))
        height = bottom + 2 * MARGIN
        elements = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}">',
            '<g font-family="system-ui, sans-serif" font-size="13" fill="#24292f">',
            _rectangle(0, 0, WIDTH, height, "#ffffff"),
            _text(MARGIN, MARGIN, self.title, 'font-size="15" font-weight="600"'),
            *self._legend(),
            *self._bars(),
            _text(MARGIN, bottom, f"Benchmark: {self.benchmark}", 'font-size="11" fill="#57606a"'),
        ]
        if self.baseline is not None:
            x = BARS_LEFT + self._length_of(self.baseline)
            elements.append(f'<path d="M{x} {BARS_TOP - 4}V{bottom}" stroke="#24292f" stroke-dasharray="3"/>')
        return "\n".join([*elements, "</g></svg>\n"])

    def _top_of(self, row: int) -> int:
        return BARS_TOP + row * (len(self.series) * BAR_HEIGHT + GROUP_GAP)

    def _length_of(self, value: float) -> int:
        return round(MAX_BAR_LENGTH * value / max(map(max, self.rows.values())))

    def _legend(self) -> Iterator[str]:
        y = 3 * MARGIN
        for column, name in enumerate(self.series):
            x = MARGIN + column * LEGEND_COLUMN
            yield _rectangle(x, y, 14, 14, COLOURS[column])
            yield _text(x + 20, y, name)

    def _bars(self) -> Iterator[str]:
        for row, (label, values) in enumerate(self.rows.items()):
            yield _text(BARS_LEFT - MARGIN, self._top_of(row), label, 'text-anchor="end"')
            for column, value in enumerate(values):
                y = self._top_of(row) + column * BAR_HEIGHT
                length = self._length_of(value)
                yield _rectangle(BARS_LEFT, y, length, BAR_HEIGHT - 2, COLOURS[column])
                yield _text(BARS_LEFT + length + 6, y, f"{value}{self.unit}")


def _rectangle(x: int, y: int, width: int, height: int, colour: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{colour}"/>'


def _text(x: int, top: int, text: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{top}" dy="0.9em" {attributes}>{escape(text)}</text>'


def charts() -> dict[Path, str]:
    """Return the path and the SVG document of each headline chart."""
    results = tomllib.loads((RESULTS / "headline.toml").read_text(encoding="utf-8"))
    return {RESULTS / f"headline-{name}.svg": BarChart(**result).svg() for name, result in results.items()}


if __name__ == "__main__":
    for path, document in charts().items():
        path.write_text(document, encoding="utf-8")
