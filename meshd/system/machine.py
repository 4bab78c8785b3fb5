"""An id that distinguishes this machine from others that use the same network share."""

from __future__ import annotations

import functools
import hashlib
import socket
from pathlib import Path
from typing import NamedTuple


class MachineId(NamedTuple):
    """A machine's identity, as two short hashes.

    ``host`` survives a reboot. ``boot`` is shared by all containers on one running Linux kernel.
    """

    host: str
    boot: str


@functools.cache
def this_machine() -> MachineId:
    """Return this machine's id. The host name alone is not unique: many devices are called ``raspberrypi``."""
    host = ascii(socket.gethostname()).encode() + _content("/etc/machine-id")
    boot = _content("/proc/sys/kernel/random/boot_id") or host
    return MachineId(*(hashlib.sha256(b"meshd " + each).hexdigest()[:8] for each in (host, boot)))


def _content(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""
