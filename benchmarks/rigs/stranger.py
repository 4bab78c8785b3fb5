"""A stranger at a mesh port of the lab: silent connections, noise, and a handshake that was recorded."""

from __future__ import annotations

import contextlib
import os
import resource
import selectors
import socket
import ssl
import threading
from collections import Counter
from collections.abc import Iterator

import trio

from benchmarks.rigs.routers import Host
from meshd.links.handshake import HelloExchange, LinkTls, prove
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.node_key import NodeKey
from meshd.links.transport import Buffer, SocketTransport
from meshd.vocabulary import WIRE

_ROUND_S = 0.01


def client_hello() -> bytes:
    """Return the first flight of a TLS handshake."""
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="meshd").do_handshake()
    return outgoing.read()


def recorded_handshake(port: tuple[str, int], ring: KeyRing) -> bytes:
    """Connect as a member, up to the answer to its hello, and return all that it has sent."""
    sent = bytearray()

    class Tapped(SocketTransport):
        def write(self, data: Buffer) -> None:
            sent.extend(data)
            super().write(data)

    async def connect() -> None:
        key = NodeKey.generate()
        async with LinkTls(key, ring).wrap(Tapped(await trio.open_tcp_stream(*port)), dialler=True) as stream:
            await prove(stream)
            hello = {"node_id": key.node_id, "boot": bytes(8), "wire": WIRE, "mesh": []}
            await HelloExchange(stream, dialler=True).ask(hello, keyed=True)

    trio.run(connect)
    return bytes(sent)


@contextlib.contextmanager
def pestering(host: Host, port: tuple[str, int], *, silent: int, recorded: bytes) -> Iterator[Counter[str]]:
    """While inside, ``host`` keeps so many silent connections, and renews those that are closed. Yields what it has done.

    About 50 times a second each, it also sends noise by TCP and UDP, and ``recorded`` on a new connection.
    """
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    done = threading.Event()
    tally = Counter[str]()

    def pester() -> None:
        with host.inside(), selectors.DefaultSelector() as selector, socket.socket(type=socket.SOCK_DGRAM) as udp:

            def connect(kind: str, words: bytes) -> None:
                connection = socket.socket()
                connection.setblocking(False)
                connection.connect_ex(port)
                selector.register(connection, selectors.EVENT_WRITE if words else selectors.EVENT_READ, (kind, words))
                tally[kind] += 1

            for _ in range(silent):
                connect("silent", b"")
            while not done.wait(_ROUND_S):
                if tally["noise"] <= tally["replayed"]:
                    connect("noise", os.urandom(2000))
                    udp.sendto(os.urandom(1200), port)
                else:
                    connect("replayed", recorded)
                for key, _ in selector.select(0):
                    if _is_over(selector, key) and key.data[0] == "silent":
                        connect("silent", b"")
            for key in list(selector.get_map().values()):
                key.fileobj.close()

    thread = threading.Thread(target=pester, name="stranger")
    thread.start()
    try:
        yield tally
    finally:
        done.set()
        thread.join()


def _is_over(selector: selectors.BaseSelector, key: selectors.SelectorKey) -> bool:
    """Send a ready connection's words, or read its answer. Close it if the other end has."""
    connection, (kind, words) = key.fileobj, key.data
    with contextlib.suppress(OSError):
        if words:
            connection.send(words)
            selector.modify(connection, selectors.EVENT_READ, (kind, b""))
            return False
        if connection.recv(65536):
            return False
    selector.unregister(connection)
    connection.close()
    return True
