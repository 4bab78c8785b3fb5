"""Bundles meshd modules into one script, which runs even if meshd is missing or has another version."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import resources


def program(modules: Sequence[str], last_line: str) -> str:
    """Pack meshd modules into the source code of one standalone Python program for POSIX systems.

    ``modules`` must be in dependency order, and are named without the ``meshd.`` prefix. The program ends with
    ``last_line``.
    """
    sources = [("meshd.system", _source("meshd.system", "system.posix"))]
    sources += [(f"meshd.{name}", _source(f"meshd.{name}", name)) for name in modules]
    packages = sorted({name.rsplit(".", cut)[0] for name, _ in sources for cut in range(1, name.count(".") + 1)})
    return f"""\
import sys, types
for name in {packages!r}:
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].__path__ = []
for name, source in {sources!r}:
    module = sys.modules[name] = types.ModuleType(name)
    module.__source__ = source
    package, _, short = name.rpartition(".")
    setattr(sys.modules[package], short, module)
    exec(compile(source, name, "exec"), module.__dict__)
{last_line}
"""


def _source(module: str, file: str) -> str:
    """Return a module's source, also inside a packed program, where the modules have no files."""
    packed: str | None = getattr(sys.modules.get(module), "__source__", None)
    return packed or (resources.files("meshd") / f"{file.replace('.', '/')}.py").read_text(encoding="utf-8")
