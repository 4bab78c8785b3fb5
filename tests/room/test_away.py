"""A laptop behind two NATs, without UDP and in the same subnet as home, where one port is forwarded."""

import json
import subprocess
import sys

import pytest

from benchmarks.rigs.routers import internet, spread_room
from meshd.cli.chaos.netlab import lacking
from meshd.client import RequestFailed
from tests.rooms import MODEL, PATIENCE_S, PROMPT, expected, streamed, until

pytestmark = [
    pytest.mark.daemon,
    pytest.mark.netns,
    pytest.mark.skipif(bool(lacking()), reason=lacking() or "has all it needs"),
]


def printed(room, name, *command):
    words = [sys.executable, "-m", "meshd", *command, "--state-dir", room.room.nodes[name].home]
    words += ["--url", "http://127.0.0.1:8090"]
    return subprocess.run(
        room.hosts[name].words(["env", f"MESHD_API_KEY={room.room.key}", *words]),
        capture_output=True,
        text=True,
        check=False,
    ).stdout


def test_a_laptop_reaches_all_of_home_through_one_port_and_says_how():
    with internet(2) as net, spread_room(MODEL, "--spare-disk-mb", "0") as room:
        home = net.router("192.168.1")
        cafe = net.router("192.168.1", behind=net.router("10.9.0", random_ports=True, udp=False))
        desk = net.device(home)
        home.forward(8091, desk)
        room.add("desk", desk, "--layers", "0..15", "--capacity-mb", "200")
        room.add("mini", net.device(home), "--layers", "15..30", "--capacity-mb", "200", "--join", desk.address)
        room.add("laptop", net.device(cafe), "--capacity-mb", "0", "--join", home.address)
        room.wait(timeout_s=PATIENCE_S)
        with room.client("laptop") as client:
            answer = streamed(client, max_tokens=16)
            rows = {row["name"]: row for row in client.get("/mesh/peers")["peers"]}
        assert answer.tokens == expected(PROMPT, 16)
        assert [hop["name"] for hop in answer.final["route"]] == ["desk", "mini"]
        assert rows["mini"]["reached_through"] == "desk"
        assert "reached_through" not in rows["desk"]
        assert (rows["desk"]["mesh"], rows["desk"]["http"]) == (f"{home.address}:8091", f"http://{desk.address}:8090")
        until(lambda: "mini through desk" in printed(room, "laptop", "status"), "status names the way")
        until(lambda: "through desk" in printed(room, "laptop", "peers"), "peers names the way")
        for name in ("laptop", "desk"):
            codes = {finding["code"] for finding in json.loads(printed(room, name, "doctor", "--json"))["findings"]}
            assert not codes & {"firewall", "one_way_link", "unreachable_address", "unreached"}
        until(
            lambda: "without desk: no connection to mini" in printed(room, "laptop", "doctor"),
            "the doctor names the way",
        )


@pytest.mark.soak
def test_an_mtu_black_hole_is_named_and_the_doctor_s_remedy_works():
    prompt = "long " * 320
    with internet(2) as net, spread_room(MODEL, "--spare-disk-mb", "0", "--capacity-mb", "200") as room:
        desk = net.public_host()
        mini = net.public_host()
        room.add("desk", desk, "--layers", "0..15")
        room.add("mini", mini, "--layers", "15..30", "--join", desk.address)
        room.wait(timeout_s=PATIENCE_S)
        for host in (desk, mini):
            host.ip("link set eth0 gso_max_segs 1")  # The filter must see single packets.
            chain = "add chain ip path in { type filter hook input priority 0; }"
            host.nft(f"add table ip path\n{chain}\nadd rule ip path in iifname eth0 ip length > 1300 drop")
        with room.client("desk") as client:

            def outcome():
                try:
                    return client.post("/chain", {"prompt": prompt, "max_tokens": 2, "deadline_ms": 15000})[
                        "finish_reason"
                    ]
                except RequestFailed as error:
                    return str(error)

            until(lambda: "the link from desk to mini drops large" in outcome(), "the error names the link")
            until(lambda: "mtu 1280" in printed(room, "mini", "doctor"), "the other node's doctor has the remedy")
            desk.ip("link set eth0 mtu 1280")
            until(lambda: outcome() == "length", "the remedy works")
