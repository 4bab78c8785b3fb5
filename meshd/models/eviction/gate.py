"""The eviction rules: pure functions that decide which weight files may be deleted automatically.

A complete file is deleted only if another copy is confirmed, on a peer that has promised to keep it or on the Hugging
Face Hub. Pulling a different model under an existing name does not count as a request to delete the previous one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class LayerFile:
    """A file of weights, with the facts that decide whether it may be evicted."""

    path: Path
    size_bytes: int
    is_finished: bool = True
    is_in_use: bool = False
    promised_by: str = ""  # If this is set, it names a peer that has promised not to delete its own copy of the file.
    is_at_hub: bool = False

    @property
    def ground(self) -> str:
        """Return the reason why this file may be evicted, worded for the log; "" if it may not."""
        if self.is_in_use:
            return ""
        if not self.is_finished:
            return "their download was not finished"
        if self.promised_by:
            return f"{self.promised_by} has promised to keep them"
        return "the hub has them" if self.is_at_hub else ""


@dataclass(frozen=True, slots=True)
class ReplacedModel:
    """A model whose name now refers to another model, with the facts that decide whether it may be deleted."""

    has_another_name: bool = False
    has_weights: bool = True
    is_in_successor: bool = False
    is_at_hub: bool = False
    # This is true if the user supplied a template or projector that neither the Hub nor the new model has.
    has_own_parts: bool = False

    @property
    def ground(self) -> str:
        """Return the reason why this model may be deleted, worded for the log; "" if it may not."""
        if self.has_another_name:
            return "its files stay under another name"
        if not self.has_weights:
            return "none of its weights are here"
        if self.is_in_successor:
            return "its successor has the same weights"
        return "the hub has it" if self.is_at_hub and not self.has_own_parts else ""


def evictions(files: Iterable[LayerFile], short_bytes: int | None) -> list[LayerFile]:
    """Return the files to evict to free ``short_bytes``, or an empty list if that much cannot be freed.

    If ``short_bytes`` is None, all evictable files are returned. The files that are cheapest to restore come first:
    incomplete files, then files that a peer has, then files on the Hub.
    """
    allowed = sorted((file for file in files if file.ground), key=lambda file: (file.is_finished, not file.promised_by))
    if short_bytes is None:
        return allowed
    going = []
    for file in allowed:
        if short_bytes <= 0:
            break
        going.append(file)
        short_bytes -= file.size_bytes
    return going if short_bytes <= 0 else []


def total_bytes(files: Iterable[LayerFile]) -> int:
    """Return the size of all ``files``."""
    return sum(file.size_bytes for file in files)
