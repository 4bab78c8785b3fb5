"""From `meshd remote on` at a real UPnP router to a laptop that joins from outside and travels on."""

import shutil

import pytest

from benchmarks.rigs.routers import internet, spread_room
from benchmarks.rigs.travellers import Terminal
from benchmarks.rigs.upnp import mapped, upnp
from meshd.cli.chaos.netlab import lacking
from tests.rooms import PATIENCE_S, PROMPT, expected, until

pytestmark = [
    pytest.mark.daemon,
    pytest.mark.netns,
    pytest.mark.skipif(bool(lacking()), reason=lacking() or "has all it needs"),
    pytest.mark.skipif(not shutil.which("miniupnpd"), reason="needs miniupnpd"),
]

TOKENS = 120


def peer_states(terminal):
    with terminal.client() as client:
        return [peer["state"] for peer in client.get("/mesh/peers")["peers"]]


def test_a_laptop_joins_through_the_routers_port_and_its_answer_outlives_a_change_of_network():
    with internet(3, round_trip_s=0.04, subnet="11.0.0") as net, spread_room("hash:30,layer_mb=1,step_ms=20") as room:
        home, cafe, hotel = net.router("192.168.1"), net.router("192.168.1", random_ports=True), net.router("10.3.0")
        with upnp(home):
            room.add("desk", net.device(home))
            room.wait(timeout_s=PATIENCE_S)
            desk, laptop = Terminal.of(room, "desk"), Terminal.fresh(room, "laptop", net.device(cafe))
            assert desk.json("meshd remote on")["address"] == f"{home.address}:8091"
            assert mapped(home) == [f"{desk.host.address}:8091"] * 2
            assert "in the room with desk" in laptop.printed(desk.json("meshd invite")["line"])
            with laptop.client() as client:
                until(lambda: "is remote" in (client.get("/status")["reason"] or ""), "the laptop holds no layers")
                tokens = []
                has_moved = False
                for piece in client.stream(PROMPT, max_tokens=TOKENS, temperature=0):
                    tokens += piece.tokens
                    if tokens and not has_moved:
                        laptop.host.move_to(hotel)
                        has_moved = True
            assert tokens == expected(PROMPT, TOKENS)
            home.forward(8091, desk.host)  # From now on, only the node keeps the laptop out.
            assert "is off\nDisconnected: laptop." in desk.printed("meshd remote off")
            assert mapped(home) == []
            until(lambda: peer_states(desk) == peer_states(laptop) == ["dead"], "neither hears the other")
            desk.printed(f"meshd remote on --address {home.address}")
            until(lambda: peer_states(desk) == ["alive"], "the laptop is back")


def test_a_first_device_behind_a_silent_router_gets_a_key_and_is_told_what_to_forward():
    with internet(1) as net, spread_room("") as room:
        desk = Terminal.fresh(room, "desk", net.device(net.router("192.168.1")))
        refused = desk.run("meshd remote on")
        assert refused.returncode == 1
        assert f"forward port 8091 for TCP and UDP to {desk.host.address}:8091" in refused.stderr.splitlines()[-1]
        assert (desk.state / "mesh.key").exists()
        assert "at home.example:8091" in desk.printed("meshd remote on --address home.example")
        assert "remove that rule" in desk.run("meshd remote off").stderr
