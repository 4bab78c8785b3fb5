"""The modules of meshd, and their syntax trees."""

from __future__ import annotations

import ast
import functools
import gc
from collections.abc import Iterator
from pathlib import Path

from meshd.system.imports import paused_collector

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "meshd"


def modules() -> Iterator[tuple[str, Path]]:
    for path in sorted(PACKAGE.rglob("*.py")):
        parts = path.relative_to(ROOT).with_suffix("").parts
        yield ".".join(parts[:-1] if parts[-1] == "__init__" else parts), path


@functools.cache
def nodes(path: Path) -> list[ast.AST]:
    """All nodes of a module's tree. The trees have a million objects, which no later garbage collection should walk."""
    with paused_collector():
        found = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        gc.freeze()
    return found
