"""The command line of a child Python."""

from __future__ import annotations

import sys
from pathlib import Path


def module_command(module: str, *arguments: str | Path, python: Path | None = None) -> list[str]:
    """Return the command that runs ``module`` in ``python``, by default the one of this process.

    Without ``-P``, Python would import from the current folder first, where a file such as ``json.py`` may lie.
    """
    return [str(python or sys.executable), "-P", "-m", module, *map(str, arguments)]
