"""The instructions that `meshd key use` prints for members and clients that a new mesh key would lock out."""

from __future__ import annotations

from pathlib import Path

from meshd.cli.shared import background
from meshd.config import as_given
from meshd.errors import MeshdError
from meshd.status.documents import PeersDocument


def next_steps(state: Path, former_id: str) -> list[str]:
    """Return the lines of instructions that the user must follow after this device stops using the key ``former_id``."""
    room = background.peers(state)
    steps = []
    if room is None:
        steps.append(
            "this device's node does not answer, so meshd cannot list the room's offline devices: "
            "each of them needs the new key to rejoin (`meshd key show` prints it)"
        )
    elif absent := [peer.name for peer in room.peers if not (peer.is_alive or peer.blocked)]:
        steps.append(
            f"absent now: {', '.join(absent)}. These offline devices cannot rejoin the room without the new key. "
            "First run `meshd key show` here, which prints a command. Run that command on each of them. "
            "Then run `meshd key use` on each of them"
        )
    if _may_use_room_ca(state, room):
        steps += [
            "with --tls auto, the new key means a new certificate authority (CA). On each phone and browser:",
            f'  1. remove the certificate "meshd room {former_id}": whoever has the old key can still sign with it',
            "     (iPhone: Settings > General > VPN & Device Management; Android: Trusted credentials > User)",
            "  2. install the new CA, with the steps of `meshd invite --ask-only` or from `meshd key show --ca`",
        ]
    return steps


def _may_use_room_ca(state: Path, room: PeersDocument | None) -> bool:
    if room is not None:
        return any(peer.has_https for peer in room.peers) or bool(background.authority(state))
    try:
        return as_given(["--state-dir", str(state)]).tls == "auto"
    except MeshdError:  # Unreadable settings must not prevent a key change.
        return True
