"""Installs a received meshd build into a new virtual environment (an overlay), next to the running build.

These functions block, and raise InstallFailed on failure.
"""

from __future__ import annotations

import io
import re
import shutil
import zipfile
import zlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final

from meshd import system
from meshd.config import Config
from meshd.inference.engines import ENGINES
from meshd.install import bootstrap, overlay, shell
from meshd.install.bootstrap import PIP_TIMEOUT_S, InstallFailed
from meshd.install.upgrade.messages import BuildWheel
from meshd.install.wheel import build_hash
from meshd.system.python import module_command

# A wheel whose files add up to more than this many bytes is rejected.
_MAX_UNPACKED: Final = 128 << 20
# Every path in a received wheel must match this pattern, which allows only meshd's own files.
_NAME: Final = re.compile(r"(meshd|meshd-[\w.+]+\.dist-info)(/\w[\w.+-]*)+", re.ASCII)
# This script checks that a new build can be imported and accepts the node's settings.
_CHECK: Final = "import sys, meshd.daemon, meshd.cli.app, meshd.config; meshd.config.load(sys.argv[1:])"


def files_untrusted(sent: BuildWheel) -> dict[str, bytes]:
    """Return a wheel's files after checking that they match its build hash and all belong to meshd."""
    try:
        with zipfile.ZipFile(io.BytesIO(sent.wheel)) as archive:
            if sum(member.file_size for member in archive.infolist()) > _MAX_UNPACKED:
                raise InstallFailed(f"the wheel holds more than {_MAX_UNPACKED >> 20} MB")
            if stray := next((name for name in archive.namelist() if not _NAME.fullmatch(name)), None):
                raise InstallFailed(f"the wheel holds {stray[:80]!r}, which is no part of meshd")
            files = {name: archive.read(name) for name in archive.namelist()}
    except (zipfile.BadZipFile, zlib.error, EOFError, OSError, RuntimeError, ValueError) as error:
        raise InstallFailed(f"the wheel is damaged ({error})") from None
    if build_hash((name, files[name]) for name in sorted(files) if name.startswith("meshd/")) != sent.build:
        raise InstallFailed(f"the wheel does not have the hash {sent.build[:12]}")
    return files


def prepare(
    sent: BuildWheel, config: Config, argv: Sequence[str], refusal: Callable[[], str], llama: Path | None
) -> Path:
    """Install a build into a new overlay and return the overlay's folder.

    The build must import and accept the settings in ``argv``. ``refusal`` returns why the owner no longer allows the
    build, or "". It is checked before, during and after each step that runs received code. ``llama`` is a folder
    with the llama.cpp to install (`chosen_llama.carry`).
    """
    files, place = files_untrusted(sent), None
    try:
        place = overlay.make(config.state)
        site, python = bootstrap.sites(place)[0], overlay.python_of(place)
        for name, data in files.items():
            (site / name).parent.mkdir(parents=True, exist_ok=True)
            (site / name).write_bytes(data)
            system.flush(site / name)  # These files must survive a power cut, because the node will start from them.
        needs = [
            line for found in metadata.distributions(name="meshd", path=[str(site)]) for line in found.requires or ()
        ]
        _require_consent(refusal)
        _add_packages(python, set(needs) - set(metadata.requires("meshd") or ()), config, refusal, llama)
        _run_step([python, "-P", "-c", _CHECK, *argv], "it does not run here", refusal, timeout_s=600)
        _require_consent(refusal)
    except (InstallFailed, OSError, metadata.PackageNotFoundError) as error:
        if place is not None:
            shutil.rmtree(place, ignore_errors=True)
        raise InstallFailed(str(error)) from None
    return place


def _require_consent(refusal: Callable[[], str], pid: int | None = None) -> None:
    """If the owner has withdrawn consent, kill the running step ``pid`` and raise InstallFailed."""
    if reason := refusal():
        if pid is not None:
            shell.kill_tree(pid)
        raise InstallFailed(reason)


def _run_step(command: Sequence[str | Path], what: str, refusal: Callable[[], str], *, timeout_s: float) -> None:
    _require_consent(refusal)
    shell.must_watched(command, what, partial(_require_consent, refusal), timeout_s=timeout_s)


def _add_packages(
    python: Path, changed: Iterable[str], config: Config, refusal: Callable[[], str], llama: Path | None
) -> None:
    """Install a build's changed requirements, both for meshd itself and for the installed engines."""
    if own := sorted(line for line in changed if "extra ==" not in line):
        bootstrap.ensure_pip(python)
        words = [*bootstrap.PIP_INSTALL, *(["--no-index"] if config.offline else []), *own]
        bootstrap.pip(python, "its dependencies cannot be installed", words, watch=partial(_require_consent, refusal))
    for kind in ENGINES.values():
        is_outdated = kind.installed and any(f'extra == "{kind.extra}"' in line for line in changed)
        switch = ["--llama", str(llama)] if llama and kind is ENGINES["llama"] else []
        if is_outdated or switch:
            words = ["install", kind.choice, *switch, "--no-restart", "--state-dir", str(config.state)]
            command = module_command("meshd", *words, python=python)
            _run_step(command, f"its engine {kind.choice}", refusal, timeout_s=PIP_TIMEOUT_S)
