"""The golden files of what a node reports."""

from pathlib import Path

GOLDEN = Path(__file__).parent / "golden"


def golden(file):
    return (GOLDEN / file).read_text(encoding="utf-8")
