"""A switch that keeps every frame for a while: for links that are slow to answer and fast to carry.

Takes the place of a lab's bridge: one thread reads the frames of all ports and hands each, ``delay_s`` later, to its destination.
Ports and hosts must compute their checksums themselves, so what the kernel would leave to a card is switched off.
Linux, root. Units: seconds.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import ipaddress
import math
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator

from meshd.cli.chaos.netlab import NetLab, tool

_EVERY_PROTOCOL = 0x0003
_OUTGOING = 4  # packet type: what we sent ourselves
_FRAME_BYTES = 65600
_SET_TIMERSLACK = 29
_ETHTOOL = 0x8946
_OFFLOADS = (0x17, 0x15, 0x19, 0x1F, 0x24, 0x2C)  # ETHTOOL_S{TXCSUM,RXCSUM,SG,TSO,GSO,GRO} of <linux/ethtool.h>


def limit_bandwidth(net: NetLab, mbit: float) -> None:
    """Let each host of ``net`` receive at most ``mbit``, behind a queue of 200 ms. The kernel does this without our switch.

    The hosts use CUBIC, as most devices do. A machine whose default is BBR would never fill the queue.
    """
    subnet = ipaddress.ip_interface(f"{net.address(0)}/24").network
    bucket = "rate", f"{mbit}mbit", "burst", str(max(3200, round(125 * mbit))), "latency", "200ms"
    for host in range(net.hosts):
        with net.inside(host):
            tool("ip", "route", "replace", str(subnet), "dev", "eth0", "congctl", "cubic")
        with net.inside(None):
            tool("tc", "qdisc", "replace", "dev", f"p{host}", "root", "tbf", *bucket)


@contextlib.contextmanager
def delayed(net: NetLab, delay_s: float, mbit: float = math.inf) -> Iterator[None]:
    """While inside, frames between the hosts of ``net`` take ``delay_s`` each way, and each host sends at most ``mbit``.

    With such a limit frames are as large as can be. They take as long as small ones would, and the switch less of the processor.
    """
    mtu = ("mtu", "1500" if mbit == math.inf else "65000")
    for host in range(net.hosts):
        with net.inside(host):
            _compute_checksums("eth0")
            tool("ip", "link", "set", "eth0", *mtu)
    ports = []
    with net.inside(None):
        for host in range(net.hosts):
            _compute_checksums(f"p{host}")
            port = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_EVERY_PROTOCOL))
            port.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
            port.bind((f"p{host}", 0))
            port.setblocking(False)
            ports.append(port)
            tool("ip", "link", "set", f"p{host}", "nomaster", *mtu)
    done = threading.Event()
    thread = threading.Thread(target=_carry, args=(ports, delay_s, 8e-6 / mbit, done), name="delaying switch")
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        for port in ports:
            port.close()


def _carry(ports: list[socket.socket], delay_s: float, byte_s: float, done: threading.Event) -> None:
    ctypes.CDLL(None).prctl(_SET_TIMERSLACK, 1, 0, 0, 0)  # by default every wait is 0.05 ms longer
    with contextlib.suppress(PermissionError):  # A container may not allow it.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))  # Waiting for a CPU would add to the delay.
    port_of: dict[bytes, int] = {}  # The keys are the MAC addresses that have sent a frame.
    by_number = {port.fileno(): port for port in ports}
    waiting: list[tuple[float, int, int, bytes]] = []
    free_at, count = dict.fromkeys(by_number, 0.0), 0
    while not done.is_set():
        now = time.monotonic()
        while waiting and waiting[0][0] <= now:
            _, _, source, frame = heapq.heappop(waiting)
            port_of[frame[6:12]] = source
            destination = port_of.get(frame[:6])
            for number, port in by_number.items():
                if number != source and destination in (number, None):
                    with contextlib.suppress(OSError):  # a full port loses frames, as ports do
                        port.send(frame)
        wait_s = min(0.1, max(0.0, waiting[0][0] - time.monotonic())) if waiting else 0.1
        for number in select.select(list(by_number), [], [], wait_s)[0]:  # epoll rounds up to milliseconds
            with contextlib.suppress(BlockingIOError):
                while True:
                    frame, address = by_number[number].recvfrom(_FRAME_BYTES)
                    if address[2] != _OUTGOING:
                        count += 1
                        free_at[number] = max(free_at[number], time.monotonic()) + byte_s * len(frame)
                        heapq.heappush(waiting, (free_at[number] + delay_s, count, number, frame))


def _compute_checksums(device: str) -> None:
    """Nothing of ``device`` is left to a card."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for command in _OFFLOADS:
            value = ctypes.create_string_buffer(struct.pack("II", command, 0))
            request = struct.pack("16sQ16x", device.encode(), ctypes.addressof(value))
            with contextlib.suppress(OSError):  # not every device has every one
                fcntl.ioctl(any_socket, _ETHTOOL, request)
