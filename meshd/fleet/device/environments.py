"""Builds, checks and activates the virtual environments in which mass-equip installs meshd.

An environment's name (its "stamp") includes a hash of its contents, so no wheel is installed twice. The previous
environment is kept for rollback. Each is built in its final location, because its scripts embed that path.
`meshd.install.bootstrap` defines the folder layout.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import IO, Any

from meshd import system
from meshd.fleet.device import library, pip, places, service, unpack
from meshd.inference.llama_engine import location
from meshd.install import bootstrap
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import must, read, run

# This metadata file is written last, so its presence shows that an environment was built completely.
COMPLETE = "complete.json"
MANIFEST = "manifest.json"  # This file lists the size of every installed file.
ENGINE_NAMES = {"engine": "torch", "gguf": "llama.cpp"}  # The keys are the names of meshd's pip extras.
_IMPORT_CHECKS = {
    "engine": "import torch, transformers",
    # An older meshd has no `bindings` module.
    "gguf": "try: import meshd.inference.llama_engine.bindings\nexcept ModuleNotFoundError: import llama_cpp",
}


def current() -> str:
    """Return the name (stamp) of the active virtual environment, or ""."""
    link = bootstrap.environment()
    return link.readlink().name if link.is_symlink() and described(link.readlink().name) is not None else ""


def described(stamp: str) -> dict[str, Any] | None:
    """Return an environment's metadata (see `BuiltEnvironment`), or None if the environment is incomplete."""
    return _document(places.environments() / stamp / COMPLETE) if stamp else None


def _document(path: Path) -> dict[str, Any] | None:
    try:
        return dict(json.loads(read(path)))
    except (TypeError, ValueError):
        return None


def damage() -> str:
    """Describe any damage to the active virtual environment. Return "" if it is intact or there is none."""
    if not current():
        # An environment from the standalone installer has no mass-equip metadata, but may still be complete.
        link = bootstrap.environment()
        return "its environment is incomplete" if link.is_symlink() and not bootstrap.is_whole(link) else ""
    if changed := _changed_file(bootstrap.environment()):
        return f"{changed.rpartition('site-packages/')[2]} is missing or damaged"
    try:
        _version(bootstrap.environment())
    except (InstallFailed, OSError) as error:
        return str(error)
    return ""


def _changed_file(place: Path) -> str:
    for name, size in (_document(place / MANIFEST) or {}).items():
        with contextlib.suppress(OSError):
            if (place / name).stat().st_size == size and (name != "bin/meshd" or os.access(place / name, os.X_OK)):
                continue
        return name
    return ""


def _sizes(place: Path) -> Iterator[tuple[str, int]]:
    for folder, _, names in chain(os.walk(place / "lib"), os.walk(place / "bin")):
        # `meshd install gguf --llama` changes these files.
        if f"/{location.FOLDER}/{location.CHOSEN}/" in f"{folder}/":
            continue
        for path in (Path(folder, name) for name in names if not folder.endswith("__pycache__")):
            # Skip files that change legitimately: symlinks to the system's Python, and the marker that `meshd install`
            # removes.
            if not path.is_symlink() and path.name != bootstrap.NO_AUTO_INSTALL_FILE:
                yield str(path).removeprefix(f"{place}/"), path.stat().st_size


def _version(place: Path) -> str:
    tried = "import meshd.daemon; print(meshd.__version__)"
    return must([place / "bin/python", "-P", "-c", tried], "the installed meshd does not run", timeout_s=240).split()[
        -1
    ]


# --- building ---------------------------------------------------------------------------------------------------------


def build(request: dict[str, Any], wheels: IO[bytes]) -> dict[str, Any]:
    """Build a virtual environment from the tar stream ``wheels``, and return its metadata.

    If the request sets ``reuse``, all packages except meshd come from the active environment. If the engine fails to
    install, the node can hold no layers, ``warning`` gives the reason and the next request retries. A build holds a
    lock and continues if its caller disconnects, so a repeated request waits and reuses the result, unless it sets
    ``fresh``.
    """
    place = places.environments() / request["stamp"]
    with _locked():
        found = None if request.get("fresh") or _changed_file(place) else described(request["stamp"])
        if found is not None and (found.get("engine") or not request["extra"]):
            return found
        try:
            return _install(place, request, wheels, anew=found is None or bool(request.get("reuse")))
        finally:
            shutil.rmtree(place / "wheels" if described(place.name) is not None else place, ignore_errors=True)


@contextlib.contextmanager
def _locked() -> Iterator[None]:
    places.home().mkdir(mode=0o700, parents=True, exist_ok=True)
    with (places.home() / "building").open("w", encoding="ascii") as lock:
        system.lock(lock.fileno())
        yield


def _install(place: Path, request: dict[str, Any], wheels: IO[bytes], *, anew: bool) -> dict[str, Any]:
    if anew:
        (place / COMPLETE).unlink(missing_ok=True)
        bootstrap.make_environment(place, shared=request["system_site_packages"])
    carried, extra = place / "wheels", request["extra"]
    places.receive(wheels, carried)
    warning = note = ""
    if request.get("reuse"):
        bootstrap.share_packages(bootstrap.environment(), place)
        unpack.install(place, [carried / request["wheel"]])
    else:
        if extra and not (warning := request.get("lacking") or ""):
            warning, note = _with_engine(place, carried, request)
        if anew and (not extra or warning):
            _add_packages(place, carried, request, [request["wheel"]])
    about = {"version": _version(place), "engine": bool(extra and not warning), "extra": extra, "warning": warning}
    about |= request.get("labels", {}) | ({"note": note} if note else {})
    places.write_whole(place / MANIFEST, json.dumps(dict(_sizes(place))))
    # A node without an engine stays that way until the administrator installs one.
    bootstrap.hold_engines(place, held=not about["engine"])
    places.write_whole(place / COMPLETE, json.dumps(about))
    _compile_later(place)
    return about


def _with_engine(place: Path, carried: Path, request: dict[str, Any]) -> tuple[str, str]:
    """Install meshd with its engine. Return the error and a note for the administrator, each of which may be ""."""
    extra, note = request["extra"], ""
    try:
        _add_packages(place, carried, request, [f"{request['wheel']}[{extra}]", *request.get("beside", ())])
        if request.get("archive"):
            library.copy_into(bootstrap.sites(place)[0], request["archive"])
        if extra == "gguf":
            note = library.install_chosen(place, carried, request.get("llama"))
        must(
            [place / "bin/python", "-P", "-c", _IMPORT_CHECKS[extra]],
            f"{ENGINE_NAMES[extra]} does not run here",
            timeout_s=900,
        )
    except InstallFailed as failed:
        return str(failed), ""
    return "", note


def _add_packages(place: Path, carried: Path, request: dict[str, Any], what: list[str]) -> None:
    """Install the uploaded wheels named in ``what`` and their dependencies.

    The request's ``index`` holds pip's flags for other package sources.
    """
    if request["bundled"]:  # A bundle contains exactly the required wheels, so pip is not needed.
        unpack.install(place, carried.glob("*.whl"))
        return
    names = [carried / name for name in what]
    words: list[str | Path] = ["install", "--no-compile", "--find-links", carried, *request["index"], *names]
    pip.call(words, carried, python=place / "bin/python")
    if not (place / "bin/meshd").exists():  # pip skipped the wheel, because another meshd is installed system-wide.
        unpack.install(place, [carried / request["wheel"]])


def _compile_later(place: Path) -> None:
    """Compile bytecode in the background.

    Normally only the CLI's modules are compiled. A system unit cannot write bytecode itself, so there all modules are.
    """
    what = ["-m", "compileall", f"{place}/lib"] if service.kind() == "systemd" else ["-c", "import meshd.cli.app"]
    run(["sh", "-c", 'nice -n 19 "$@" >/dev/null 2>&1 &', "sh", place / "bin/python", "-P", *what])


# --- switching --------------------------------------------------------------------------------------------------------


def switch(stamp: str) -> str:
    """Make the environment named ``stamp`` the one that the daemon uses at its next start.

    Return the name of the previous environment. Environments older than that are deleted.
    """
    before = current()
    bootstrap.switch(bootstrap.environment(), places.environments() / stamp)
    return before


def tidy() -> None:
    """Free disk space: delete unused environments, leftover downloads and the old log."""
    places.log().with_suffix(".1").unlink(missing_ok=True)
    shutil.rmtree(places.outbox(), ignore_errors=True)
    if places.environments().exists():
        with _locked():
            bootstrap.delete_others(link := bootstrap.environment(), link.resolve().name)
