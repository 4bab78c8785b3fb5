"""Real WireGuard between the hosts of a lab, through a relay that delays and loses packets as the internet does.

Every host gets a tunnel from ``wireguard-go``. All their encrypted packets pass the relay on the lab's last host, as with a VPN's
server: so the tunnel is a detour even between neighbours. Linux, root, and Debian's ``wireguard-go`` and ``wireguard-tools``.
"""

from __future__ import annotations

import contextlib
import heapq
import os
import select
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from random import Random

from meshd.cli.chaos.netlab import NetLab, tool

_PORT = 51820
_START_S = 10.0


@dataclass(frozen=True, slots=True)
class Tunnel:
    """What a VPN looks like on a device."""

    interface: str
    subnet: str
    mtu: int

    def address(self, host: int) -> str:
        return f"{self.subnet}.{host + 1}"


@dataclass(frozen=True, slots=True)
class Way:
    """Each way, a packet takes ``delay_s`` and up to ``jitter_s`` more, and is lost with the chance ``loss``."""

    delay_s: float
    jitter_s: float
    loss: float


def lacking() -> str:
    """Return the missing prerequisite, or ""."""
    return "" if shutil.which("wireguard-go") and shutil.which("wg") else "apt-get install wireguard-go wireguard-tools"


@contextlib.contextmanager
def tunnelled(net: NetLab, tunnel: Tunnel, way: Way) -> Iterator[None]:
    """While inside, all hosts but the last are in one VPN."""
    relay = net.hosts - 1
    keys = [tool("wg", "genkey").strip() for _ in range(relay)]
    with contextlib.ExitStack() as stack:
        with net.inside(relay):
            ports = {
                pair: stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                for pair in permutations(range(relay), 2)
            }
        for (host, _), port in ports.items():
            port.bind((net.address(relay), 0))
            port.connect((net.address(host), _PORT))
        for host in range(relay):
            peers = (
                f"[Peer]\nPublicKey={tool('wg', 'pubkey', text=keys[peer])}AllowedIPs={tunnel.address(peer)}/32\n"
                f"Endpoint={net.address(relay)}:{ports[host, peer].getsockname()[1]}\n"
                for peer in range(relay)
                if peer != host
            )
            config = f"[Interface]\nPrivateKey={keys[host]}\nListenPort={_PORT}\n{''.join(peers)}"
            stack.enter_context(_interface(net, host, tunnel, config))
        done = threading.Event()
        onward = {port: ports[peer, host] for (host, peer), port in ports.items()}
        thread = threading.Thread(target=_relay, args=(onward, way, done), name="relay")
        thread.start()
        stack.callback(thread.join)
        stack.callback(done.set)
        yield


@contextlib.contextmanager
def _interface(net: NetLab, host: int, tunnel: Tunnel, config: str) -> Iterator[None]:
    name = f"{tunnel.interface}{os.getpid() % 100_000}{host}"  # all namespaces share the folder of control sockets
    command, quiet = net.words(host, ["wireguard-go", "--foreground", name]), subprocess.DEVNULL
    with subprocess.Popen(command, stdout=quiet, stderr=quiet) as process:
        try:
            give_up = time.monotonic() + _START_S
            while not Path(f"/var/run/wireguard/{name}.sock").exists() and time.monotonic() < give_up:
                time.sleep(0.05)
            tool(*net.words(host, ["wg", "setconf", name, "/dev/stdin"]), text=config)
            lines = f"addr add {tunnel.address(host)}/24 dev {name}\nlink set {name} mtu {tunnel.mtu} up\n"
            tool("ip", "-n", net.namespace(host), "-batch", "-", text=lines)
            yield
        finally:
            process.terminate()


def _relay(onward: Mapping[socket.socket, socket.socket], way: Way, done: threading.Event) -> None:
    rng = Random(1)
    waiting: list[tuple[float, bytes, socket.socket]] = []
    while not done.is_set():
        wait_s = min(0.1, max(0.0, waiting[0][0] - time.monotonic())) if waiting else 0.1
        for port in select.select(list(onward), [], [], wait_s)[0]:
            with contextlib.suppress(OSError):  # the refusal of an earlier packet
                packet = port.recv(2048)
                if rng.random() >= way.loss:
                    due = time.monotonic() + way.delay_s + rng.random() * way.jitter_s
                    heapq.heappush(waiting, (due, packet, onward[port]))
        while waiting and waiting[0][0] <= time.monotonic():
            _, packet, port = heapq.heappop(waiting)
            with contextlib.suppress(OSError):
                port.send(packet)
