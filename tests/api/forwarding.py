"""A room and a client for requests that are forwarded."""

from __future__ import annotations

from dataclasses import replace

from meshd.api.http.message import Headers
from meshd.directory import Directory
from meshd.vocabulary import NodeId
from tests.api.rig import member
from tests.fakes.chain import N1, N2


class Client:
    """Keeps what it is sent."""

    def __init__(self) -> None:
        self.started, self.got = False, b""

    async def start(self, status: int, headers: Headers) -> None:
        self.started = True

    async def send(self, data: bytes) -> None:
        self.got += data


N3 = NodeId("3" * 32)
ROOM = Directory(N1).replace([member(N1, "n1", None), member(N2, "n2", (0, 30)), member(N3, "n3", (0, 30))])


def room_on(net) -> Directory:
    """`ROOM`, in which the devices of killed nodes have refused a connection."""
    return ROOM.replace(replace(each, refuses=net.peer(each.node_id) is None) for each in ROOM.members.values())
