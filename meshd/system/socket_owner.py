"""Finds the user who owns the other end of a loopback TCP connection.

On Linux this is a constant-time sock_diag(7) query. Android forbids the query, and other systems are not supported.
"""

from __future__ import annotations

import functools
import os
import socket
import struct
import sys
from ipaddress import ip_address
from typing import Final

# This user id is reported for a socket that belongs to root or to this process's own user.
ROOT: Final = 0
# This user id is reported for a socket that is already closed or cannot be looked up.
NOBODY: Final = -1

Address = tuple[str, int]

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
# In a sock_diag request, this value selects all TCP states in the state mask, and means "no cookie" in the cookie
# fields.
_ANY: Final = 0xFFFFFFFF
_HEADER: Final = struct.Struct("=IHHII")  # Each netlink message starts with this header (struct nlmsghdr).
_REQUEST: Final = struct.Struct("=BBxxI36sIII")  # A socket lookup request has this layout (struct inet_diag_req_v2).
# This reads both ports, the uid and the inode from struct inet_diag_msg.
_RESPONSE: Final = struct.Struct("=4x4s56xII")


def socket_owner(client: Address, server: Address) -> int | None:
    """Return the user id of the client's socket; None if this system cannot tell.

    This process's own user counts as `ROOT`. A socket that is closed already belongs to `NOBODY`.
    """
    if sys.platform == "linux" and is_supported():
        try:
            user = _look_up(client, server)
        except OSError:
            return NOBODY
        return ROOT if user == os.geteuid() else user
    return None


@functools.cache
def is_supported() -> bool:
    """Return whether this system can report a socket's owner, by testing once with a local socket."""
    try:
        with socket.create_server(("127.0.0.1", 0)) as own:
            return _look_up(own.getsockname(), ("127.0.0.1", 0)) != NOBODY
    except OSError:
        return False


def _look_up(source: Address, destination: Address) -> int:
    hosts = [ip_address(host) for host, _ in (source, destination)]
    family = socket.AF_INET if hosts[0].version == 4 else socket.AF_INET6
    ports = struct.pack("!HH", source[1], destination[1])
    pair = ports + b"".join(host.packed.ljust(16, b"\0") for host in hosts)
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ANY, pair, 0, _ANY, _ANY)
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0)
    reply = _ask_kernel(header + request)
    if _HEADER.unpack_from(reply)[1] != _SOCK_DIAG_BY_FAMILY:
        return NOBODY
    found, user, inode = _RESPONSE.unpack_from(reply, _HEADER.size)
    # The reply is trusted only if both ports match and the socket has an inode. If the connection is gone, the kernel
    # may return a listener on the same port, and it reports root as the owner of a closed socket.
    return int(user) if found == ports and inode else NOBODY


def _ask_kernel(message: bytes) -> bytes:
    if sys.platform == "linux":
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(message)
            return kernel.recv(4096, socket.MSG_DONTWAIT)  # The reply is already queued when `send` returns.
    else:
        raise OSError("only Linux has sock_diag")
