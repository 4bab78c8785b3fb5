"""A month at home, while a laptop travels: new DHCP leases, router reboots, new public addresses and a key change.

Each row gives the seconds from an event until the laptop has a whole response again. Needs root and miniupnpd.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks.rigs.routers import Router, internet, spread_room
from benchmarks.rigs.travellers import Terminal
from benchmarks.rigs.upnp import mapped, upnp
from meshd.cli.chaos import netlab
from meshd.client import RequestFailed
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey

MODEL = "hash:30,layer_mb=1"
NAME = "home.example"
PATIENCE_S = 180.0


def until(condition: Callable[[], Any], what: str) -> Any:
    """Poll until ``condition`` returns a true value, and return that."""
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        if value := condition():
            return value
        time.sleep(0.5)
    raise TimeoutError(f"waited in vain until {what}")


def get(terminal: Terminal, path: str) -> Any:
    with terminal.client() as client:
        return client.get(path)


@dataclass(frozen=True, slots=True)
class Trip:
    """A desk at home with remote access on, and a laptop without layers in a cafe. ``hosts`` is the laptop's DNS."""

    home: Router
    cafe: Router
    desk: Terminal
    laptop: Terminal
    hosts: Path
    key: Path
    upnp_service: contextlib.ExitStack

    def new_lease(self) -> None:
        self.desk.host.move_to(self.home)

    def reboot_router(self) -> None:
        self.upnp_service.close()
        self.upnp_service.enter_context(upnp(self.home))
        self.home.forget()

    def new_public_address(self) -> None:
        """Renumber the home's router, and update the DNS name at once."""
        former = self.home.address
        self.cafe.nft(f"insert rule ip router passing ip daddr {former} drop")  # Its ARP cache would still lead there.
        subnet, _, last = former.rpartition(".")
        self.home.renumber(f"{subnet}.{int(last) + 10}")
        self.home.forget()
        self.hosts.write_text(f"{self.home.address} {NAME}\n")

    def new_key(self) -> None:
        mesh_key.save(self.key, KeyRing((MeshKey.generate(),)))

    def use_dns_name(self) -> None:
        self.desk.printed(f"meshd remote on --address {NAME}")
        until(lambda: NAME in (self.laptop.state / "peers").read_text(), "the laptop has saved the name")

    def await_diagnosis(self, words: str) -> None:
        until(lambda: words in str(get(self.laptop, "/status").get("home_unreachable")), f"the laptop says {words!r}")

    def await_response(self) -> float:
        """Return the seconds until the laptop has a whole response."""
        began = time.monotonic()
        until(self._gets_response, "the laptop gets a response")
        return time.monotonic() - began

    def _gets_response(self) -> bool:
        with contextlib.suppress(RequestFailed), self.laptop.client() as client:
            return any([piece.tokens for piece in client.stream("Hello", max_tokens=4)])  # noqa: C419 - it reads all
        return False


@contextlib.contextmanager
def a_trip(*, udp: bool = True, round_trip_s: float = 0.0) -> Iterator[Trip]:
    """Yield a trip whose laptop has joined by an invite. Without ``udp``, the cafe passes only TCP."""
    with (
        internet(2, round_trip_s=round_trip_s, subnet="11.0.0") as net,
        spread_room(MODEL) as room,
        contextlib.ExitStack() as upnp_service,
    ):
        home = net.router("192.168.1")
        cafe = net.router("10.1.0", random_ports=True, udp=udp)
        upnp_service.enter_context(upnp(home))
        room.add("desk", net.device(home))
        room.wait(timeout_s=PATIENCE_S)
        desk = Terminal.of(room, "desk")
        desk.printed("meshd remote on")
        hosts = room.room.home / "hosts"
        hosts.write_text(f"{home.address} {NAME}\n")
        laptop = Terminal.fresh(room, "laptop", net.device(cafe))
        with (laptop.state / "meshd.toml").open("a") as settings:
            settings.write("capacity_mb = 0\n")
        # `ip netns exec` gives a command mounts of its own, so only the laptop's node sees that file.
        laptop.printed(f"mount --bind {hosts} /etc/hosts && meshd join '{desk.json('meshd invite')['link']}'")
        trip = Trip(home, cafe, desk, laptop, hosts, room.room.home / "mesh.key", upnp_service)
        trip.await_response()
        yield trip


def month(recorder: Recorder, *, udp: bool) -> None:
    with a_trip(udp=udp, round_trip_s=0.04) as trip:

        def record(event: str, **fields: object) -> None:
            recorder.row(event=event, udp=udp, back_s=trip.await_response(), **fields)

        trip.new_lease()
        record("a new DHCP lease")
        until(lambda: not get(trip.desk, "/admin/remote")["problem"], "the former lease has expired")
        record("renewals, and the saved port is free again", rules=mapped(trip.home))
        trip.reboot_router()
        record("a router reboot")

        trip.new_public_address()
        trip.await_diagnosis("the public address has changed")
        trip.laptop.printed(f"meshd join {trip.home.address}")
        record("a new public address without a name, after `meshd join ADDRESS`")

        trip.use_dns_name()
        trip.new_public_address()
        record("a new public address with a name")
        trip.new_lease()
        record("a new DHCP lease with a name")
        trip.new_public_address()
        trip.new_lease()
        trip.reboot_router()
        record("a reboot, a new lease and a new public address at once")

        trip.new_key()
        trip.await_diagnosis("mesh key")
        trip.laptop.printed(
            f"mount --bind {trip.hosts} /etc/hosts && meshd join '{trip.desk.json('meshd invite')['link']}'"
        )
        record("a new mesh key, after `meshd join LINK`")


def run() -> None:
    recorder = Recorder("month_at_home")
    if missing := netlab.lacking():
        recorder.row(skipped=missing)
        return
    for udp in (True, False):
        month(recorder, udp=udp)


if __name__ == "__main__":
    run()
