"""Describes the llama.cpp that a user chose with ``--llama``, in a form that other devices can install too."""

from __future__ import annotations

import re
from collections.abc import Set
from dataclasses import replace
from typing import Annotated, Final

import msgspec

from meshd.inference.llama_engine.location import RELEASE
from meshd.install import archives
from meshd.install.archives import Archive, Download, Platform

# Upgrades hand a choice to ``--llama`` as a folder with this file, and with archives that are named by their hashes.
CARRIED_FILE: Final = "llama-choice.json"

Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Name = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z][0-9A-Za-z_.-]{0,99}\Z")]
_Word = Annotated[str, msgspec.Meta(max_length=64)]


class BuildTarget(msgspec.Struct, frozen=True):
    """The kind of machine that a custom build runs on. ``features`` are the instruction sets that it may need."""

    system: _Word
    arch: _Word
    features: Annotated[tuple[_Word, ...], msgspec.Meta(max_length=256)] = ()

    def misfit(self, machine: Platform, features: Set[str]) -> str:
        """Return why the build does not suit a machine, or ""."""
        if (machine.system, machine.arch) != (self.system, self.arch):
            return f"it is for {self.system} on {self.arch}"
        lacking = sorted(set(self.features) - features)
        return f"it was compiled for a CPU with {', '.join(lacking[:3])}" if lacking else ""


class LlamaChoice(msgspec.Struct, frozen=True):
    """An official release, a custom build for ``target``, or `PINNED`.

    ``name`` is the release's tag, or includes the custom build's hash. ``files`` has the hash of each archive. A
    release lists those of all platforms, so that only the device on which it was chosen has to ask GitHub.
    """

    name: Name
    files: Annotated[dict[Name, Sha256], msgspec.Meta(max_length=128)] = {}
    target: BuildTarget | None = None

    def suitable(self, machine: Platform) -> list[Archive]:
        """Return the archives to try, in order of preference. A file that the release lacks has no hash."""
        if self.target is not None:
            return [Archive((Download(name, sha256),)) for name, sha256 in self.files.items()]
        return [replace(each, files=tuple(map(self.counterpart, each.files))) for each in archives.suitable(machine)]

    def counterpart(self, pinned: Download) -> Download:
        """Return this release's file for the same platform and backend. The minor version of CUDA or ROCm may differ."""
        wanted = pinned.name.replace(RELEASE, self.name)
        similar = (name for name in sorted(self.files) if _without_minor(name) == _without_minor(wanted))
        name = wanted if wanted in self.files else next(similar, wanted)
        return Download(name, self.files.get(name, ""), release=self.name)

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


def _without_minor(name: str) -> str:
    return re.sub(r"(\.\d+)+(?=-)", "", name)
