"""Stores the remote access configuration. Remote access is off if the configuration file does not exist."""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Final

import msgspec

from meshd.errors import StateError
from meshd.node.remote.router import RouterId
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import Endpoint, NodeId

# This file in the state folder holds the remote access configuration.
FILE: Final = "remote"
# This file lists the members that `meshd remote off` disconnected. It is separate because older versions treat the mere
# existence of `FILE` as "on".
EXCLUDED_FILE: Final = "remote-off"


@dataclass(frozen=True, slots=True)
class RemoteChoice:
    """The remote access configuration: a manual port forward, UPnP, or the device's own public address.

    If all fields are empty, remote access is on but the method has not been determined yet.
    """

    address: Endpoint | None = None  # This is the public address of a manual port forward.
    router: RouterId | None = None  # Ports may be opened only on this router.
    mapped: Endpoint | None = None  # This is the public address of the UPnP mapping. Its port never changes.
    name: str = ""  # This DNS name is advertised instead of the router's public address.
    is_direct: bool = False  # This is true if the device has its own public address.
    local_host: str = ""  # The port is forwarded to this LAN address.
    last_reached: int = 0  # A member last connected from the internet at this Unix time.

    @property
    def outside(self) -> Endpoint | None:
        """The address to advertise for a forwarded port."""
        if self.mapped and self.name:
            return Endpoint(self.name, self.mapped.port)
        return self.address or self.mapped


def load(state: Path) -> RemoteChoice | None:
    """Return the saved configuration, or None if remote access is off. Raises StateError."""
    try:
        return _decode(msgspec.json.decode((state / FILE).read_bytes(), type=dict[str, str]))
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise StateError(f"{state / FILE} cannot be read ({error}); `meshd remote on` or `off` replaces it") from None


def save(state: Path, choice: RemoteChoice | None) -> None:
    """Save the configuration. None turns remote access off. Raises StateError."""
    with naming_the_folder(state):
        if choice is None:
            (state / FILE).unlink(missing_ok=True)
        else:
            write_whole(state / FILE, msgspec.json.encode(_encode(choice)))


def load_excluded(state: Path) -> set[NodeId] | None:
    """Return the ids of the members that `meshd remote off` disconnected. Raises StateError.

    The result is None if that command was never run, or if remote access is on.
    """
    path = state / EXCLUDED_FILE
    try:
        return None if (state / FILE).exists() else msgspec.json.decode(path.read_bytes(), type=set[NodeId])
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise StateError(f"{path} cannot be read ({error}); `meshd remote off` replaces it") from None


def save_excluded(state: Path, members: list[NodeId]) -> None:
    """Record that `meshd remote off` has run, with the ids of the members that it disconnected. Raises StateError."""
    with naming_the_folder(state):
        write_whole(state / EXCLUDED_FILE, msgspec.json.encode(members))


def _encode(choice: RemoteChoice) -> dict[str, str]:
    """Encode the configuration as a flat dict of strings, the only format that older versions can read after a downgrade."""
    values = {field.name: getattr(choice, field.name) for field in fields(choice) if field.name != "router"}
    if choice.router:
        values |= {f"router_{name}": value for name, value in asdict(choice.router).items()}
    return {name: str(value) for name, value in values.items() if value}


def _decode(saved: dict[str, str]) -> RemoteChoice:
    router = [saved.get(f"router_{field.name}", "") for field in fields(RouterId)]
    return RemoteChoice(
        address=Endpoint.parse(saved["address"]) if saved.get("address") else None,
        router=RouterId(*router) if any(router) else None,
        mapped=Endpoint.parse(saved["mapped"]) if saved.get("mapped") else None,
        name=Endpoint.parse(saved["name"], 0).host if saved.get("name") else "",
        is_direct="is_direct" in saved,
        local_host=saved.get("local_host", ""),
        last_reached=int(saved.get("last_reached", 0)),
    )
