"""Passes upgrade orders from the command line to this device's node, as files in the state folder.

Only the node's own user can write there. No HTTP key can, so none can start an upgrade. An order counts only while the command
that wrote it holds the mailbox's lock, which also keeps a second command out.
"""

from __future__ import annotations

import os
import secrets
import time
from pathlib import Path
from typing import Final

from msgspec import Struct

from meshd.errors import LocalError, PeerError
from meshd.links.codec import HexNodeId, Packed, pack, unpack_untrusted
from meshd.links.interface import Message
from meshd.system.state_folder import StateFolder, holder_of, write_whole
from meshd.vocabulary import NodeId

FOLDER: Final = "upgrade"
POLL_S: Final = 0.05


class Letter(Struct, frozen=True):
    """An order for ``node``, or with the same ``number`` its answer. A failure has no ``message``."""

    number: int
    node: HexNodeId
    message: Message | None
    error: str = ""


class Unanswered(LocalError):
    """This device's node has not answered in time."""


def ask(mailbox: StateFolder, node: NodeId, order: Packed, timeout_s: float) -> Message:
    """Have this device's node deliver an order, and return the answer. Blocks. Raises Unanswered, PeerError, StateError."""
    number, give_up = secrets.randbits(63), time.monotonic() + timeout_s
    mailbox.write("order", pack(Letter(number, node, order.message())))
    while time.monotonic() < give_up:
        time.sleep(POLL_S)
        if (data := mailbox.read("answer")) and (answer := unpack_untrusted(data, Letter)).number == number:
            if answer.message is None:
                raise PeerError(answer.error)
            return answer.message
    (mailbox.path / "order").unlink(missing_ok=True)
    raise Unanswered("this device's node does not answer; `meshd logs` shows what it does")


def has_mail(state: Path) -> bool:
    """Return whether the state folder's mailbox holds a file with an upgrade order."""
    return os.path.exists(state / FOLDER / "order")  # noqa: PTH110 - never raises


def take(state: Path) -> Letter | None:
    """Take the upgrade order out of the mailbox, and return it if the command that sent it still waits.

    Raises OSError, BadFrame.
    """
    taken = (state / FOLDER / "order").replace(state / FOLDER / "taken")
    data = taken.read_bytes()
    taken.unlink()
    return unpack_untrusted(data, Letter) if holder_of(state / FOLDER) else None


def answer(state: Path, letter: Letter) -> None:
    """Leave an answer for the command. Raises OSError."""
    write_whole(state / FOLDER / "answer", pack(letter))
