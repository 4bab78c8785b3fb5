"""Passes upgrade requests from the CLI to the local node, as files in the state folder.

Only the node's own user can write there, so no API key can start an upgrade. A request is valid only while the CLI
process that wrote it holds the mailbox's lock, which also excludes a second CLI process.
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


class MailboxMessage(Struct, frozen=True):
    """A request for ``node``, or the response with the same ``number``. On failure, ``message`` is None."""

    number: int
    node: HexNodeId
    message: Message | None
    error: str = ""


class MailboxTimeout(LocalError):
    """The local node did not respond in time."""


def ask(mailbox: StateFolder, node: NodeId, order: Packed, timeout_s: float) -> Message:
    """Send a request to ``node`` through the local node, and block until the response arrives.

    Raises MailboxTimeout, PeerError, StateError.
    """
    number, give_up = secrets.randbits(63), time.monotonic() + timeout_s
    mailbox.write("order", pack(MailboxMessage(number, node, order.message())))
    while time.monotonic() < give_up:
        time.sleep(POLL_S)
        if (data := mailbox.read("answer")) and (answer := unpack_untrusted(data, MailboxMessage)).number == number:
            if answer.message is None:
                raise PeerError(answer.error)
            return answer.message
    (mailbox.path / "order").unlink(missing_ok=True)
    raise MailboxTimeout("this device's node does not answer; `meshd logs` shows what it does")


def has_mail(state: Path) -> bool:
    """Return whether an upgrade request is waiting in the mailbox."""
    return os.path.exists(state / FOLDER / "order")  # noqa: PTH110 - Unlike pathlib, os.path never raises here.


def take(state: Path) -> MailboxMessage | None:
    """Remove the request from the mailbox, and return it if the CLI process that sent it is still waiting.

    Raises OSError, BadFrame.
    """
    taken = (state / FOLDER / "order").replace(state / FOLDER / "taken")
    data = taken.read_bytes()
    taken.unlink()
    return unpack_untrusted(data, MailboxMessage) if holder_of(state / FOLDER) else None


def answer(state: Path, letter: MailboxMessage) -> None:
    """Write the response for the waiting CLI process. Raises OSError."""
    write_whole(state / FOLDER / "answer", pack(letter))
