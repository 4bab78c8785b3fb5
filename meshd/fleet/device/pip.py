"""Runs pip without installing it: downloads, builds and installs wheels. Raises InstallFailed.

`fetch` also runs on the administrator's machine, to download for a device of another kind.
"""

from __future__ import annotations

import importlib.util
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from meshd.fleet.device import places
from meshd.install import bootstrap
from meshd.install.bootstrap import InstallFailed

_UPLOADED_PIP_FILE = "pip.zip"


def call(
    words: Sequence[str | Path], scratch: Path, *, python: Path | None = None, env: Mapping[str, str] | None = None
) -> None:
    """Run pip for ``python`` (default: this one). ``scratch`` replaces /tmp, which is often in RAM on small boards."""
    with tempfile.TemporaryDirectory(dir=scratch) as place:
        runner, variables = _command(python, Path(place)), {"TMPDIR": str(scratch), **(env or {})}
        bootstrap.pip(runner, f"pip {words[0]}", ["--retries", "2", *words], progress=False, env=variables)


def bundled() -> Path | None:
    """Return the pip wheel bundled with `ensurepip`, or None. Debian packages it separately."""
    folders = (sysconfig.get_config_var("WHEEL_PKG_DIR"), f"{sysconfig.get_path('stdlib')}/ensurepip/_bundled")
    return next((max(found) for each in folders if each and (found := list(Path(each).glob("pip-*.whl")))), None)


def is_present() -> bool:
    """Return whether this Python has a pip of its own."""
    return bool(importlib.util.find_spec("pip") or bundled())


def receive(archive: bytes) -> None:
    """Store the administrator's pip, for a Python that has none."""
    places.home().mkdir(mode=0o700, parents=True, exist_ok=True)
    part = places.home() / f"{_UPLOADED_PIP_FILE}.part"
    part.write_bytes(archive)
    part.replace(places.home() / _UPLOADED_PIP_FILE)


def _command(python: Path | None, place: Path) -> list[str | Path]:
    """Return the command that runs pip: the installed one, else the wheel of `ensurepip`, else the uploaded copy.

    The wheel is only unpacked, since `venv` would spend seconds on installing it.
    """
    if importlib.util.find_spec("pip") is not None:
        return [sys.executable, "-P", "-m", "pip", *(["--python", str(python)] if python else [])]
    archive = bundled() or places.home() / _UPLOADED_PIP_FILE
    if not archive.exists():
        raise InstallFailed(f"{sys.executable} has no pip; install it (Debian: python3-venv)")
    shutil.unpack_archive(archive, place, "zip")  # Running pip directly from the zip would compile every module twice.
    return [python or sys.executable, place / "pip/__pip-runner__.py"]


def fetch(folder: Path, order: dict[str, Any], how: Sequence[str]) -> None:
    """Fill ``folder`` with wheels for the ``requirements`` in ``order``, constrained by its ``pins``.

    ``how`` is pip's subcommand with its flags. The ``cpu_torch`` requirement comes from pip's configured sources if
    possible, else from PyTorch's index. No other package is taken from that index.
    """
    wanted = list(order["requirements"])
    if torch := order["cpu_torch"]:
        wanted.append(torch)
        try:
            call([*how, "--no-deps", torch], folder)
        except InstallFailed:
            call([*how, "--no-deps", "--index-url", bootstrap.TORCH_INDEX, torch], folder)
    pins = folder / "pins.txt"
    pins.write_text("".join(f"{name}=={version}\n" for name, version in order["pins"].items()), encoding="utf-8")
    call([*how, "--find-links", folder, "--constraint", pins, *wanted], folder)
    pins.unlink()
