"""Detects devices with cloned disks, which share one node identity. This module does no I/O.

A node key never leaves its device, so a duplicate key means either a copied disk or the same device under a new name or
address. Factory MAC addresses distinguish the two cases, because they are not stored on disk. A device whose MAC
address cannot be read counts as a clone.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from meshd.fleet.hosts import Device
from meshd.fleet.ledger import LedgerEntry


@dataclass(frozen=True, slots=True)
class Disk:
    """A device's node key hash ("" for none) and MAC addresses."""

    identity: str
    macs: tuple[str, ...] = ()


def clones(found: Mapping[Device, Disk], known: Sequence[LedgerEntry]) -> dict[Device, str]:
    """Map each device with a cloned disk to the name of the device that owns its node identity.

    The owner is the device that has this node key in the saved inventory, or else the first new device with the key.
    """
    return {device: str(owner) for device, owner, same in _held_elsewhere(found, known) if not same}


def moved(found: Mapping[Device, Disk], known: Sequence[LedgerEntry]) -> dict[Device, Device]:
    """Map each device that has changed its name or address to the device under which the ledger knows it."""
    return {device: owner for device, owner, same in _held_elsewhere(found, known) if same}


def _held_elsewhere(
    found: Mapping[Device, Disk], known: Sequence[LedgerEntry]
) -> Iterator[tuple[Device, Device, bool]]:
    """Yield each device whose node key belongs to another device, that owner, and whether both are one machine."""
    owners = {entry.identity: (entry.device, entry.macs) for entry in reversed(known) if entry.identity}
    for device, disk in found.items():
        if disk.identity:
            owner, macs = owners.setdefault(disk.identity, (device, disk.macs))
            if owner.where != device.where:
                yield device, owner, bool(set(disk.macs) & set(macs))
