"""Unpacks and tests a llama.cpp archive once per device, then copies it into each new environment."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import IO, Any

from meshd.fleet.device import places
from meshd.inference.llama_engine import location
from meshd.install import archives, bootstrap, prerequisites, shell


def receive(request: dict[str, Any], files: IO[bytes]) -> dict[str, Any]:
    """Unpack and test-load an uploaded llama.cpp archive. Without an upload, report whether one is ``wanted``.

    ``files`` is a tar with the archive's files (named by hash), meshd's ``wheel`` for the test load, and the OpenMP
    runtime.
    """
    place = _place(request["archive"])
    if place.exists() or not request["size"]:
        return {"wanted": not place.exists()}
    part = place.with_name("part")
    places.receive(files, part / "archives")
    folder = part / location.UNPACKED
    try:
        for file in request["archive"]["files"]:
            archives.unpack(part / "archives" / file["sha256"], folder)
        wheel, openmp = (part / "archives" / name for name in (request["wheel"], archives.OPENMP))
        if openmp.exists() and not prerequisites.loads(archives.OPENMP):
            shutil.copy(openmp, folder)
        command = [sys.executable, *archives.TEST_LOAD_ARGS, str(folder)]
        done = shell.run(command, timeout_s=archives.TRIAL_LOAD_S, env={"PYTHONPATH": str(wheel)})
        trial = archives.read_trial(done, folder)
        if request["archive"]["gpu"]:
            trial.require_gpu()
        for path in (wheel, openmp):
            path.unlink(missing_ok=True)
        (folder / archives.ORIGIN_FILE).write_text(json.dumps(request["archive"]), encoding="utf-8")
        for other in set(place.parent.iterdir()) - {part}:
            shutil.rmtree(other)
        part.rename(place)
    finally:
        shutil.rmtree(part, ignore_errors=True)
    return {"wanted": False}


def copy_into(site: Path, archive: dict[str, Any]) -> None:
    """Copy the unpacked llama.cpp archive into an environment's ``site-packages``."""
    shutil.rmtree(site / location.FOLDER, ignore_errors=True)
    shutil.copytree(_place(archive), site / location.FOLDER, symlinks=True)


def install_chosen(place: Path, carried: Path, name: str | None) -> str:
    """Install the administrator's llama.cpp ``name`` from the folder ``carried`` into the new environment ``place``.

    Without a name, the device's own choice is kept and checked again. Returns a note if the device declines the
    library and keeps the one that it has, and otherwise "". Raises InstallFailed.
    """
    # The new library is compared with the device's own choice, which may be the only one that drives its GPU.
    has_own = name != "pinned" and bootstrap.share_chosen_llama(bootstrap.environment(), place)
    switch = [] if name in (None, "pinned") else ["--llama", str(carried)]
    if has_own or switch:
        words = ["install", "gguf", *switch, "--no-restart", "--state-dir", str(carried / "state")]
        done = shell.run([place / "bin/python", "-P", "-m", "meshd", *words], timeout_s=bootstrap.PIP_TIMEOUT_S)
        if loss := archives.gpu_loss_in(done.last_line):
            return f"it does not get llama.cpp {name}, because {loss}"
        if done.code:
            raise bootstrap.InstallFailed(f"its chosen llama.cpp: {done.last_line}")
    return ""


def _place(archive: dict[str, Any]) -> Path:
    return places.home() / "llama" / str(archive["files"][0]["sha256"])
