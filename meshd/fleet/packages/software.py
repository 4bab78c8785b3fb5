"""Chooses a device's inference engine and checks its requirements. This module does no I/O."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from meshd.fleet.documents.answers import DeviceFacts
from meshd.models.catalog import listed

# This is the disk space needed for each pip extra, including its wheels.
DISK_MB: Final = {"engine": 1600, "gguf": 450, "": 300}
# A device needs this much free disk space to get the CUDA build of torch.
CUDA_DISK_MB: Final = 12_000
# A disk with less free space counts as full. This is enough for meshd itself, its state and its log.
MIN_FREE_DISK_MB: Final = 30
ENGINE_ARCHS: Final = ("x86_64", "amd64", "aarch64", "arm64")  # torch has wheels for these architectures.
# A device needs at least this much memory to run torch.
ENGINE_RAM_MB: Final = 900
# Progress messages append these texts to meshd's version, depending on the pip extra being installed.
ENGINE_SUFFIXES: Final = {"engine": "", "gguf": " with llama.cpp", "": " without torch"}
_GGUF_NAME: Final = re.compile(r"gguf|/.*:|(?<![a-z0-9])(i?q[1-8]_|mxfp4)", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class InstallOptions:
    """Fleet-wide command-line options. If ``engine`` or ``gguf`` is None, the model and machine decide."""

    model: str | None = None
    flags: tuple[str, ...] = ()
    engine: bool | None = None
    gguf: bool | None = None
    offline: bool = False
    system_site_packages: bool = False
    dry_run: bool = False
    accept_gap: bool = False
    downgrade: bool = False
    readmit: bool = False


def engines_of(models: str) -> set[str]:
    """Return the inference engines that the model names in ``--model`` imply.

    The values are ``hash`` for the synthetic test model, ``llama`` for a GGUF model, ``either`` for a catalogue name
    that both llama.cpp and torch can serve, and "" for any other name.
    """
    # A comma before an option, as in hash:30,layer_mb=5, does not separate names.
    names = map(str.strip, re.split(r",(?!\s*\w+=)", models))
    return set(map(_engine_shown, names))


def _engine_shown(name: str) -> str:
    if name.startswith("hash:"):
        return "hash"
    row = listed(name)
    return "llama" if _GGUF_NAME.search(name) or (row and not row.checkpoint_mb) else "either" if row else ""


def engine_of(models: str) -> str:
    """Choose a single engine for all models in ``--model``.

    If the names imply different engines, the order of precedence is ``llama``, "", ``either``, ``hash`` (see
    `engines_of`).
    """
    return min(engines_of(models), key=("llama", "", "either", "hash").index)


def extra_for(install_options: InstallOptions, facts: DeviceFacts, *, room_engine: str = "", llama: bool = True) -> str:
    """Return the pip extra that installs a device's engine: "gguf" (llama.cpp), "engine" (torch) or "" (none).

    An engine requested on the command line takes precedence. Otherwise the model decides, and the synthetic test model
    needs none. A catalogue name that both engines can serve uses the room's engine. In a new room it uses llama.cpp,
    provided that ``llama`` is true, which means that llama.cpp is available.
    """
    configured = "".join(re.findall(r'^model = "(.*)"', facts.config, re.MULTILINE))
    if install_options.model and install_options.model != configured:
        engine = engine_of(install_options.model)
    else:
        # Keep the installed engine, because --gguf or --no-gguf may have overridden what the model's name implies.
        installed = {"gguf": "llama", "engine": "torch"}.get(facts.software.extra)
        engine = installed or (engine_of(configured) if configured else room_engine)
    if engine == "either":
        engine = room_engine if room_engine in ("torch", "llama") else "llama" if llama else "torch"
    gguf = engine == "llama" if install_options.gguf is None else install_options.gguf
    wanted = (gguf or engine != "hash") if install_options.engine is None else install_options.engine
    return ("gguf" if gguf else "engine") if wanted else ""


def obstacle(extra: str, facts: DeviceFacts) -> str:
    """Return why a device cannot use an engine, or "". Disk space is ignored if an engine is already installed."""
    remedy = "it could hold layers of a GGUF model (pass --gguf)"
    if extra == "engine" and (facts.termux or facts.arch not in ENGINE_ARCHS):
        return f"there is no torch for {'Android' if facts.termux else facts.arch}; {remedy}"
    if extra == "engine" and facts.ram_mb < ENGINE_RAM_MB:
        return f"torch needs {ENGINE_RAM_MB} MB of memory and it has {facts.ram_mb}; {remedy}"
    if extra and facts.disk_free_mb < DISK_MB[extra] and not facts.software.engine:
        return f"an engine needs {DISK_MB[extra]} MB of disk and {facts.disk_free_mb} are free"
    return ""


def wants_cuda(facts: DeviceFacts) -> bool:
    """Return whether the device's torch should be the CUDA build."""
    return bool(facts.nvidia and (facts.disk_free_mb >= CUDA_DISK_MB or facts.software.cuda))
