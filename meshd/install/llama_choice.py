"""Describes the llama.cpp that a user chose with ``--llama``, in a form that other devices can install too.

mass-equip imports this module, so it uses only the standard library.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Final

from meshd.inference.llama_engine.location import RELEASE
from meshd.install import archives
from meshd.install.archives import Archive, Download, Platform

# Upgrades hand a choice to ``--llama`` as a folder with this file, and with archives that are named by their hashes.
CARRIED_FILE: Final = "llama-choice.json"

SHA256_PATTERN: Final = r"\A[0-9a-f]{64}\Z"
NAME_PATTERN: Final = r"\A[0-9A-Za-z][0-9A-Za-z_.-]{0,99}\Z"
_MAX_FILES: Final = 128
_MAX_FEATURES: Final = 256
_MAX_WORD_LENGTH: Final = 64


@dataclass(frozen=True, slots=True)
class BuildTarget:
    """The kind of machine that a custom build runs on. ``features`` are the instruction sets that it may need."""

    system: str
    arch: str
    features: tuple[str, ...] = ()

    def misfit(self, machine: Platform, features: Set[str]) -> str:
        """Return why the build does not suit a machine, or ""."""
        if (machine.system, machine.arch) != (self.system, self.arch):
            return f"it is for {self.system} on {self.arch}"
        lacking = sorted(set(self.features) - features)
        return f"it was compiled for a CPU with {', '.join(lacking[:3])}" if lacking else ""


@dataclass(frozen=True, slots=True)
class LlamaChoice:
    """An official release, a custom build for ``target``, or `PINNED`.

    ``name`` is the release's tag, or includes the custom build's hash. ``files`` has the hash of each archive. A
    release lists those of all platforms, so that only the device on which it was chosen has to ask GitHub.
    """

    name: str
    files: dict[str, str] = field(default_factory=dict)
    target: BuildTarget | None = None

    def __post_init__(self) -> None:
        """Raise ValueError if a field is out of bounds. Choices come from peers, and every decoder runs this check."""
        if len(self.files) > _MAX_FILES:
            raise ValueError(f"it lists more than {_MAX_FILES} archives")
        if not all(re.match(NAME_PATTERN, name) for name in (self.name, *self.files)):
            raise ValueError("its name or an archive's name is invalid")
        if not all(re.match(SHA256_PATTERN, sha256) for sha256 in self.files.values()):
            raise ValueError("an archive's hash is not a SHA-256")
        if target := self.target:
            longest = max(map(len, (target.system, target.arch, *target.features)))
            if len(target.features) > _MAX_FEATURES or longest > _MAX_WORD_LENGTH:
                raise ValueError("the description of its target machine is too long")

    def suitable(self, machine: Platform) -> list[Archive]:
        """Return the archives to try, in order of preference. A file that the release lacks has no hash."""
        if self.target is not None:
            return [Archive((Download(name, sha256),)) for name, sha256 in self.files.items()]
        return [
            replace(each, files=tuple(counterpart(file, self.name, self.files) for file in each.files))
            for each in archives.suitable(machine)
        ]

    def misfit(self, machine: Platform, features: Set[str]) -> str:
        """Return why no archive can suit a machine, or "". The check needs no download."""
        if self == PINNED:
            return ""
        if self.target is not None:
            return self.target.misfit(machine, features)
        obstacles = [each.obstacle(machine) for each in self.suitable(machine) if each.is_pinned]
        if not obstacles:
            return f"it has no archive with a published hash for {machine.system} on {machine.arch}"
        return obstacles[-1] if all(obstacles) else ""


PINNED: Final = LlamaChoice("pinned")


def counterpart(pinned: Download, release: str, hashes: Mapping[str, str]) -> Download:
    """Return a release's file for the same platform and backend. The minor version of CUDA or ROCm may differ."""
    wanted = pinned.name.replace(RELEASE, release)
    similar = (name for name in sorted(hashes) if _without_minor(name) == _without_minor(wanted))
    name = wanted if wanted in hashes else next(similar, wanted)
    return Download(name, hashes.get(name, ""), release=release)


def _without_minor(name: str) -> str:
    return re.sub(r"(\.\d+)+(?=-)", "", name)
