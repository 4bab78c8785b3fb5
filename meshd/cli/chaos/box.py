"""Fault injection targets: `Loopback` (local processes) and `Box` (virtual hosts on one switch).

This module applies and reverts each kind of fault, and must not depend on the schedule. A `Box` has a mesh key, so its
links use TLS and its clients need the API key. The clients run on an extra host, which has the highest index.

A kill sends SIGKILL to the daemon and its workers. A blackhole drops packets sent *to* the device, and a partition
drops them in both directions. Neither network fault causes a socket error.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Final, Protocol

from meshd.cli.chaos.netlab import NetLab
from meshd.cli.chaos.schedule import FAULT_DURATIONS_S, OUTAGE, InjectedFault
from meshd.cli.local_room import LocalRoom
from meshd.errors import LocalError
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.vocabulary import MESH_PORT, LayerRange

# These kinds of fault act on processes, so they can be injected without network namespaces.
PROCESS_KINDS: Final = ("kill", "restart", "freeze")
_NETWORK_FAULTS: Final = frozenset({"blackhole", "partition"})


class FaultTarget(Protocol):
    """A room that faults can be injected into."""

    room: LocalRoom
    kinds: Sequence[str]

    def strike(self, one: InjectedFault) -> None: ...

    def release(self, one: InjectedFault) -> None: ...

    def inside(self) -> AbstractContextManager[None]:
        """Return a context in which the calling thread can reach the nodes."""
        ...


class Loopback:
    """A room of local processes, which can be killed and frozen."""

    def __init__(self, room: LocalRoom) -> None:
        self.room = room
        self.kinds: Sequence[str] = PROCESS_KINDS

    def strike(self, one: InjectedFault) -> None:
        """Inject the fault."""
        for name in one.nodes:
            if one.kind in ("kill", "restart", OUTAGE):
                self.room.kill(name)
            elif one.kind == "wipe":
                self.room.wipe(name)
            elif one.kind == "freeze":
                self.room.freeze(name)
            else:
                raise LocalError(
                    f"the fault {one.kind} cannot be injected without network namespaces; "
                    "to simulate network failures, run the test as root on Linux"
                )

    def release(self, one: InjectedFault) -> None:
        """Revert the fault."""
        for name in one.nodes:
            self.room.thaw(name)
            self.room.start(name)

    def inside(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext()


class Box(Loopback):
    """A room of separate hosts behind a switch that can drop packets. Created by `boxed`."""

    def __init__(self, room: LocalRoom, net: NetLab) -> None:
        super().__init__(room)
        self.net = net
        self.kinds = tuple(FAULT_DURATIONS_S)
        self._hosts: dict[str, int] = {}
        self._cut: list[InjectedFault] = []

    def add(self, name: str, *flags: str, through: Sequence[str] = ()) -> None:
        """Start a node on the next host, with all other nodes as seeds. ``through`` is a prefix of its command."""
        host = len(self._hosts)
        self._hosts[name] = host
        others = [f"{self.net.address(i)}:{MESH_PORT}" for i in range(self.net.hosts - 1) if i != host]
        known = (*(("--join", ",".join(others)) if others else ()), "--mesh-key", str(self.room.home / "mesh.key"))
        within = *through, *self.net.words(host, ())
        self.room.add(name, *flags, *known, host=self.net.address(host), join=False, within=within)

    def strike(self, one: InjectedFault) -> None:
        """Inject the fault."""
        if one.kind in _NETWORK_FAULTS:
            self._cut.append(one)
            self._cut_all()
        else:
            super().strike(one)

    def release(self, one: InjectedFault) -> None:
        """Revert this fault only."""
        if one.kind in _NETWORK_FAULTS:
            self._cut.remove(one)
            self._cut_all()
        else:
            super().release(one)

    def _cut_all(self) -> None:
        self.net.only_cut(pair for one in self._cut for pair in self._pairs(one))

    def _pairs(self, one: InjectedFault) -> Iterator[tuple[int, int]]:
        for host in (self._hosts[name] for name in one.nodes):
            for other in (other for other in range(self.net.hosts) if other != host):
                yield other, host
                if one.kind == "partition":
                    yield host, other

    def inside(self) -> AbstractContextManager[None]:
        return self.net.inside(self.net.hosts - 1)


@contextlib.contextmanager
def boxed(
    model: str,
    places: Mapping[str, LayerRange | int | None],
    *flags: str,
    store: Path | None = None,
    own_flags: Mapping[str, Sequence[str]] | None = None,
    through: Mapping[str, Sequence[str]] | None = None,
) -> Iterator[Box]:
    """Start a test room with each node in its own network namespace, without waiting until it is ready.

    ``places`` maps each node's name to its layers, or to the MB of memory from which it elects them.
    """
    with NetLab(len(places) + 1) as net, LocalRoom(model, store=store, common=flags) as room:
        ring = KeyRing((MeshKey.generate(),))
        mesh_key.save(room.home / "mesh.key", ring)
        room.key = ring.api_key()
        box = Box(room, net)
        for name, layers in places.items():
            place = ("--layers", str(layers)) if isinstance(layers, LayerRange) else ("--capacity-mb", str(layers or 0))
            box.add(name, *place, *(own_flags or {}).get(name, ()), through=(through or {}).get(name, ()))
        yield box
