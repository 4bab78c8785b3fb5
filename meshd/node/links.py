"""What two nodes tell each other when a link opens: who, which run, and where gossip reaches them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

import trio

from meshd import __version__
from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.identity import mesh_key
from meshd.identity.mesh_key import KeyRing
from meshd.identity.node_key import Identity
from meshd.links.interface import Links
from meshd.vocabulary import WIRE, Endpoint, NodeId

MAX_ADDRESSES: Final = 16


def hello_of(identity: Identity, name: str, addresses: Sequence[Endpoint], age_s: float) -> Mapping[str, Any]:
    """The head of the hello; the pool adds the node id. ``age_s``: since this run began."""
    return {
        "name": name,
        "epoch": identity.epoch,
        "boot": identity.boot,
        "wire": WIRE,
        "version": __version__,
        "age_s": age_s,
        "mesh": [[endpoint.host, endpoint.port] for endpoint in addresses[:MAX_ADDRESSES]],
    }


def addresses_untrusted(hello: Mapping[str, Any]) -> list[Endpoint]:
    """Where the peer says gossip reaches it; anything that is no address is left out."""
    told = hello.get("mesh")
    found = []
    for pair in told[:MAX_ADDRESSES] if isinstance(told, list) else []:
        if isinstance(pair, list) and len(pair) == 2 and isinstance(pair[0], str) and isinstance(pair[1], int):
            host = f"[{pair[0]}]" if ":" in pair[0] else pair[0]
            with contextlib.suppress(ValueError):
                found.append(Endpoint.parse(f"{host}:{pair[1]}"))
    return found


# --- --next replicas --------------------------------------------------------------------------------------------------
# Keeps a link open to each ``--next`` replica, so that it is known, watched, and back within a second of its return.

REDIAL_S: Final = 0.4


async def keep_links(links: Links, endpoints: Sequence[Endpoint], log: Callable[[str], None]) -> None:
    """Dial each address again whenever there is no link to the node that answered there. Runs until cancelled."""
    async with trio.open_nursery() as nursery:
        for endpoint in endpoints:
            nursery.start_soon(_keep, links, endpoint, log)


async def _keep(links: Links, endpoint: Endpoint, log: Callable[[str], None]) -> None:
    last = ""
    peer: NodeId | None = None
    while True:
        try:
            # A pair keeps few connections: a new one for each that gave way to another would drive that one out in turn.
            link = links.live(peer) if peer is not None else None
            if link is None:
                link = await links.dial(endpoint)
            peer, last = link.peer, ""
            await link.closed()
        except MeshdError as error:
            if error.message != last:
                last = error.message
                log(f"--next {endpoint}: {error.message}")
        await trio.sleep(REDIAL_S)


# --- the block list ---------------------------------------------------------------------------------------------------
# Closes the links of nodes that were put on the block list while they were linked.
#
# The list is asked when a link is made; a device that is reported stolen has made its links long before. Without this it would
# stay a member through them, whatever key the room changes to.

BLOCK_LIST_POLL_S: Final = 2.0


class Closable(Protocol):
    """What this needs of the link pool."""

    @property
    def peers(self) -> Sequence[NodeId]: ...

    def close(self, node_id: NodeId, reason: str = ...) -> None: ...


async def watch_bars(links: Closable, barred: Container[NodeId], tell: Callable[[NodeId], None]) -> None:
    """Until cancelled. ``tell`` is called for each link that was closed."""
    while True:
        for node_id in links.peers:
            if node_id in barred:
                links.close(node_id, "barred")
                tell(node_id)
        await trio.sleep(BLOCK_LIST_POLL_S)


# --- key rotation -----------------------------------------------------------------------------------------------------
# Takes up a changed mesh key while the daemon runs, so that a rotation costs no link and no request.
#
# `meshd key add | use | drop` rewrite the file; every two seconds its stamp is looked at. A file that is damaged or gone, or a
# key that cannot be used now, is said once and changes nothing, and is tried again at each look: a running room is worth more
# than a half-written file.

KEY_POLL_S: Final = 2.0


async def watch_key(path: Path, ring: KeyRing, use: Callable[[KeyRing], None], log: EventLog) -> None:
    """Call ``use``, which may raise a MeshdError and then has changed nothing, with each new ring. Runs until cancelled."""
    seen: tuple[int, int] | None = (0, 0)  # no file's: it may have changed since ``ring`` was read
    said = ""
    while True:
        await trio.sleep(KEY_POLL_S)
        now = _stamp(path)
        if now == seen:
            continue
        try:
            changed = mesh_key.load(path)
            if changed != ring:
                use(changed)
                ring = changed
                log.emit("key", text=f"{ring.mesh_id()} sends, {len(ring.keys)} accepted")
        except MeshdError as error:
            if error.message != said:
                log.emit("key", level="warning", text=f"kept the keys in use for now: {error.message}")
            said = error.message
        else:
            seen, said = now, ""


def _stamp(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_ino
