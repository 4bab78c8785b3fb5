"""The ledger: a fleet's inventory and mesh key, in one folder (0700) on the administrator's machine.

It lets `status`, `upgrade` and `rotate-key` cover every device without a list. New devices get the key ring from here, not from
another device. `rotation.json` exists during a key rotation. Raises LocalError.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from meshd import node_names, system, user_text
from meshd.errors import LocalError
from meshd.fleet.device.facts import key_lines
from meshd.fleet.device.places import write_whole
from meshd.fleet.hosts import Device, DeviceOptions
from meshd.install.bootstrap import InstallFailed
from meshd.install.decoder import decode


def default_folder() -> Path:
    """Return the ledger folder in the user's config directory."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "meshd" / "fleet"


@contextlib.contextmanager
def alone(folder: Path) -> Iterator[None]:
    """Lock the ledger. Concurrent runs would create two keys or drop each other's devices. Raises LocalError."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = (folder / "lock").open("w", encoding="ascii")
    except OSError as error:
        raise LocalError(f"{folder} cannot be used: {error.strerror or error}; choose another with --fleet") from None
    with file:
        if not system.try_lock(file.fileno()):
            raise LocalError(f"another mass-equip is changing the fleet of {folder}; wait until it is done")
        yield


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A device and its last known identity.

    ``identity`` is its node key's hash, to detect cloned disks. ``macs`` distinguish a clone from a changed address.
    """

    device: Device
    node_id: str = ""
    name: str = ""
    identity: str = ""
    macs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _StoredRotation:
    """The contents of ``rotation.json``."""

    new: str = ""


@dataclass(slots=True)
class Ledger:
    """The fleet's saved inventory and options. Call `save` after a change.

    The fleet-wide options are kept until replaced. ``model`` and ``options`` apply to devices that have none of their
    own yet. ``barred`` lists the devices that `rotate-key --except` excluded.
    """

    folder: Path
    entries: list[LedgerEntry] = field(default_factory=list)
    flags: str = ""
    model: str = ""
    wheels: str = ""
    system_site_packages: bool = False
    options: DeviceOptions = field(default_factory=DeviceOptions)
    barred: list[LedgerEntry] = field(default_factory=list)

    @classmethod
    def load(cls, folder: Path) -> Ledger:
        path = folder / "fleet.json"
        try:
            document = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {"devices": []}
            return cls(
                folder,
                [_entry(item) for item in document["devices"]],
                flags=str(document.get("flags", "")),
                model=str(document.get("model", "")),
                wheels=str(document.get("wheels", "")),
                system_site_packages=bool(document.get("system_site_packages")),
                options=DeviceOptions(**document.get("options", {})),
                barred=[_entry(item) for item in document.get("barred", ())],
            )
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise LocalError(f"{path} is damaged ({error}); move it away and name the devices again") from None

    def save(self) -> None:
        document = {
            "flags": self.flags,
            "model": self.model,
            "wheels": self.wheels,
            "system_site_packages": self.system_site_packages,
            "options": dataclasses.asdict(self.options),
            "devices": [_item(entry) for entry in self.entries],
            "barred": [_item(entry) for entry in self.barred],
        }
        self._write("fleet.json", json.dumps(document, indent=2) + "\n")

    @property
    def devices(self) -> list[Device]:
        return [entry.device for entry in self.entries]

    def entry(self, device: Device) -> LedgerEntry:
        return next((entry for entry in self.entries if entry.device.where == device.where), LedgerEntry(device))

    def find(self, named: Device) -> Device | None:
        """Return the ledger's device that matches ``named``, or None.

        A host or node name alone suffices if only one device has it.
        """
        host, user, port = named.where
        exact = [device for device in self.devices if device.where == named.where]
        name = node_names.spelled(host)
        short = [
            entry.device
            for entry in self.entries
            if user is None
            and (host == entry.device.where[0] or name == entry.name.lower())
            and port == entry.device.where[2]
        ]
        return next(iter(exact or (short if len(short) == 1 else [])), None)

    def put(self, entry: LedgerEntry) -> None:
        """Add or replace an entry, keeping insertion order."""
        where = entry.device.where
        if any(known.device.where == where for known in self.entries):
            self.entries = [entry if known.device.where == where else known for known in self.entries]
        else:
            self.entries.append(entry)

    def forget(self, device: Device) -> None:
        self.entries = [entry for entry in self.entries if entry.device.where != device.where]

    def bar(self, node_id: str) -> None:
        """Move a node's entry from the inventory to the list of banned devices."""
        self.barred += [entry for entry in self.entries if entry.node_id == node_id]
        self.entries = [entry for entry in self.entries if entry.node_id != node_id]

    def bars(self, device: Device, identity: str = "") -> list[LedgerEntry]:
        """Return the bans that match this device's node identity or address.

        The address is checked too, because a stolen device may fake its identity.
        """
        host, _, port = device.where
        return [
            entry
            for entry in self.barred
            if (entry.device.where[0], entry.device.where[2]) == (host, port)
            or (identity and entry.identity == identity)
        ]

    def readmit(self, device: Device, identity: str) -> None:
        """Lift all bans that match a device's address or node identity."""
        lifted = self.bars(device, identity)
        self.barred = [entry for entry in self.barred if entry not in lifted]

    # --- the mesh key -------------------------------------------------------------------------------------------------

    @property
    def key(self) -> list[str]:
        """The fleet's mesh keys, or an empty list. The first key is the one used for outgoing traffic."""
        return key_lines(self._read("mesh.key"))

    def set_key(self, lines: list[str]) -> None:
        self._write("mesh.key", "".join(f"{line}\n" for line in lines))

    @property
    def read_key(self) -> str:
        """The read-only key for monitoring; "" if there is none."""
        return self._read("read.key").strip()

    def set_read_key(self, key: str = "") -> str:
        """Save and return the read-only key for monitoring.

        If ``key`` is empty, a new key is generated in the format of `meshd.links.identity.read_key`.
        """
        key = key or f"mesh-read-{secrets.token_hex(20)}"
        self._write("read.key", f"{key}\n")
        return key

    @property
    def pending_key(self) -> str:
        """The new key of the rotation under way; "" if there is none."""
        text = self._read("rotation.json")
        try:
            return decode(_StoredRotation, json.loads(text)).new if text else ""
        except ValueError as error:
            path = self.folder / "rotation.json"
            raise LocalError(f"{path} is damaged ({error}); it holds the new key of an unfinished rotation") from None

    def set_pending_key(self, key: str) -> None:
        """Store the new key of a rotation; "" ends the rotation."""
        if key:
            self._write("rotation.json", json.dumps(dataclasses.asdict(_StoredRotation(key))) + "\n")
        else:
            (self.folder / "rotation.json").unlink(missing_ok=True)

    def _read(self, name: str) -> str:
        """Return the text of a ledger file, or "" if it does not exist."""
        path = self.folder / name
        try:
            return user_text.read(path) if path.exists() else ""
        except (OSError, ValueError) as error:
            raise LocalError(f"{path} cannot be read: {error}") from None

    def _write(self, name: str, text: str) -> None:
        try:
            write_whole(self.folder / name, text)
        except InstallFailed as failed:
            raise LocalError(str(failed)) from None


def _item(entry: LedgerEntry) -> dict[str, Any]:
    item = dataclasses.asdict(entry)
    item["options"] = item["device"].pop("options")  # Earlier versions reject unknown keys inside "device".
    return item


def _entry(item: dict[str, Any]) -> LedgerEntry:
    known = dict(item["device"])
    device = Device(**{**known, "flags": tuple(known["flags"]), "options": DeviceOptions(**item.get("options", {}))})
    macs = tuple(map(str, item.get("macs", ())))  # Ledgers from earlier versions have no MAC addresses.
    return LedgerEntry(device, str(item["node_id"]), str(item["name"]), str(item["identity"]), macs)
