"""Builds the command line for a Python subprocess."""

from __future__ import annotations

import sys
from pathlib import Path


def module_command(module: str, *arguments: str | Path, python: Path | None = None) -> list[str]:
    """Return the command that runs ``module`` with ``python``, by default the current interpreter.

    ``-P`` stops a file such as ``json.py`` in the current folder from shadowing a real module.
    """
    return [str(python or sys.executable), "-P", "-m", module, *map(str, arguments)]
