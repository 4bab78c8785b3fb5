"""D07: which addresses are told, for interfaces as real devices have them."""

from __future__ import annotations

import socket
from pathlib import Path

import ifaddr
import msgpack
import pytest

from meshd.directory import Member
from meshd.errors import BadDatagram
from meshd.gossip import addresses, seeds
from meshd.gossip.addresses import Interface, advertised, interfaces
from meshd.gossip.messages.adverts import advert_untrusted
from meshd.gossip.transport import UdpTransport
from meshd.vocabulary import Endpoint, NodeStatus
from tests.gossip.world import ADVERT, OTHER

ANY, ANY6 = Endpoint("0.0.0.0", 8091), Endpoint("::", 8091)
LAN = Interface("eth0", ("10.77.0.2", "fe80::1%eth0", "2001:db8::2"))
LOOPBACK = Interface("lo", ("127.0.0.1", "::1"))
TUNNEL = Interface("tun9", ("10.9.0.2",))
DOCKER = Interface("docker0", ("172.17.0.1",))


def hosts(bound: Endpoint, *present: Interface, advertise: Endpoint | None = None) -> list[str]:
    return [str(e) for e in advertised(bound, advertise, present)]


def test_d07_the_lan_address_is_told_and_the_tunnels_is_not() -> None:
    assert hosts(ANY, TUNNEL, LOOPBACK, DOCKER, LAN) == ["10.77.0.2:8091"]
    assert hosts(ANY6, TUNNEL, LOOPBACK, DOCKER, LAN) == ["[2001:db8::2]:8091"]


@pytest.mark.parametrize(
    "other",
    [
        Interface("wg0", ("10.3.0.1",), up=False),
        Interface("rmnet0", ("100.64.0.1",)),
        Interface("weird", ("10.4.0.1",), point_to_point=True),
        Interface("eth1", ("10.5.0.1",), up=False),
        Interface("docker0", ("169.254.3.4",)),
    ],
)
def test_d07_what_peers_cannot_reach_is_not_told(other: Interface) -> None:
    assert hosts(ANY, other) == []


@pytest.mark.parametrize(
    "vpn",
    [
        Interface("wg0", ("10.3.0.1", "fd00::3"), point_to_point=True),
        Interface("home", ("10.3.0.1", "fd00::3"), point_to_point=True, wireguard=True),
        Interface("tailscale0", ("100.64.0.1", "fd7a:115c:a1e0::1", "fe80::3%tailscale0"), point_to_point=True),
        Interface("tun0", ("100.64.0.1", "fd7a:115c:a1e0::1"), point_to_point=True),
        Interface("utun4", ("100.64.0.1", "fd7a:115c:a1e0::1")),
    ],
)
def test_the_address_of_wireguard_or_tailscale_is_told_after_the_lans(vpn: Interface) -> None:
    four, six = vpn.addresses[:2]
    assert hosts(ANY, vpn, DOCKER, LAN) == ["10.77.0.2:8091", f"{four}:8091"]
    assert hosts(ANY6, vpn, LAN) == ["[2001:db8::2]:8091", f"[{six}]:8091"]
    many = [Interface(f"eth{i}", (f"10.1.{i}.2",)) for i in range(30)]
    assert hosts(ANY, vpn, *many)[15:] == [f"{four}:8091"]
    assert addresses.in_vpns(Endpoint(four, 1), [vpn, LAN]) == (Endpoint(four, 1),)
    assert addresses.in_vpns(Endpoint("10.77.0.2", 1), [vpn, LAN]) == ()


def test_tailscale_comes_before_other_tunnels() -> None:
    company, tailnet = Interface("utun3", ("172.16.0.2",)), Interface("utun4", ("100.64.0.1",))
    assert hosts(ANY, company, tailnet) == ["100.64.0.1:8091", "172.16.0.2:8091"]


def test_a_link_local_address_is_told_only_where_there_is_no_other() -> None:
    """Two laptops on one cable have nothing else."""
    cable = Interface("eth2", ("169.254.3.4", "fe80::2%eth2"))
    assert hosts(ANY, cable, TUNNEL, LOOPBACK) == ["169.254.3.4:8091"]
    assert hosts(ANY, cable, LAN) == ["10.77.0.2:8091"]
    assert hosts(ANY6, cable) == []


def test_advertise_overrides_and_takes_the_bound_port() -> None:
    assert hosts(ANY, LAN, advertise=Endpoint("192.0.2.7", 0)) == ["192.0.2.7:8091"]
    assert hosts(ANY, LAN, advertise=Endpoint("192.0.2.7", 9000)) == ["192.0.2.7:9000"]


def test_a_bound_address_is_told_whatever_it_is() -> None:
    assert hosts(Endpoint("127.0.0.1", 7001), LAN) == ["127.0.0.1:7001"]
    assert hosts(Endpoint("10.9.0.2", 7001), LAN, TUNNEL) == ["10.9.0.2:7001"]


def test_wires_come_before_the_rest_and_the_number_is_bounded() -> None:
    many = [Interface(f"dummy{i:02}", (f"10.1.{i}.2",)) for i in range(30)]
    told = hosts(ANY, *many, LAN)
    assert told[0] == "10.77.0.2:8091"
    assert len(told) == 16


def test_this_devices_interfaces_can_be_read() -> None:
    assert any("127.0.0.1" in interface.addresses and interface.up for interface in interfaces())


def test_an_interface_is_up_when_it_is_connected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As Linux shows them; a phone hides them, and what has an address there counts as up."""
    given = [
        ifaddr.Adapter(name, name, [ifaddr.IP("10.0.0.1", 24, name)]) for name in ("eth0:1", "eth1", "vpn", "phone")
    ]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: given)
    monkeypatch.setattr(addresses, "_INTERFACES", tmp_path)
    for name, flags, carrier in (("eth0", 0x1003, 1), ("eth1", 0x1003, 0), ("vpn", 0x1091, 1)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "flags").write_text(f"{flags:#x}\n")
        (tmp_path / name / "carrier").write_text(f"{carrier}\n")
    assert [(found.up, found.point_to_point) for found in interfaces()] == [
        (True, False),
        (False, False),
        (True, True),
        (True, False),
    ]


def test_an_address_without_a_netmask(monkeypatch: pytest.MonkeyPatch) -> None:
    def fails() -> None:
        raise AssertionError("sockaddr_to_ip(None) returned None")

    monkeypatch.setattr(ifaddr, "get_adapters", fails)
    with pytest.raises(OSError, match="sockaddr_to_ip"):
        interfaces()


def test_live_peers_are_remembered_by_the_address_that_works(tmp_path: Path) -> None:
    path = tmp_path / "peers.json"
    source = Endpoint("10.0.0.9", 8091)
    members = [
        Member(ADVERT, via="self"),
        Member(ADVERT, source=source, via="gossip"),
        Member(ADVERT, via="mdns"),
        Member(ADVERT, state=NodeStatus.DEAD, source=Endpoint("10.0.0.10", 8091)),
    ]
    seeds.write_peers(path, seeds.addresses_to_remember(members))
    assert seeds.read_peers(path) == [source, ADVERT.addresses[0]]


@pytest.mark.parametrize("damage", [b"", b"{", b"7", b'{"a": 1}', b'["10.0.0.1"]', b"\xff\xfe", b"[" * 70_000])
def test_a_damaged_file_of_peers_is_an_empty_one(tmp_path: Path, damage: bytes) -> None:
    path = tmp_path / "peers.json"
    path.write_bytes(damage)
    assert seeds.read_peers(path) == []
    assert seeds.read_peers(tmp_path / "absent.json") == []
    seeds.write_peers(tmp_path / "no" / "folder" / "peers.json", [])


@pytest.mark.parametrize("host", ["1.2.3.4%\0", "1.2.3.4%eth0", "mini\x1b[31m", "fe80::1%\0", "a name", "mini%lan", ""])
def test_what_is_no_host_is_refused_wherever_it_comes_from(host: str) -> None:
    with pytest.raises(ValueError, match="is not HOST:PORT"):
        Endpoint.parse(f"[{host}]:8091" if ":" in host else f"{host}:8091")
    with pytest.raises(BadDatagram, match="is not a host"):
        advert_untrusted(msgpack.packb({"n": "x", "a": [[host, 8091]]}), OTHER, 1, 1)


@pytest.mark.parametrize("host", ["mini-3.lan", "1.2.3.4", "fe80::1%eth0", "2001:db8::7"])
def test_what_is_a_host_is_read(host: str) -> None:
    told = Endpoint(host, 8091)
    assert Endpoint.parse(str(told)) == told
    assert advert_untrusted(msgpack.packb({"n": "x", "a": [[host, 8091]]}), OTHER, 1, 1).addresses == (told,)


def test_no_address_can_end_who_sends_to_it() -> None:
    """And none is looked up: that would block every other peer."""
    sockets = [socket.socket(family, socket.SOCK_DGRAM) for family in (socket.AF_INET, socket.AF_INET6)]
    transport = UdpTransport(sockets)
    try:
        for host in ("1.2.3.4%\0", "1.2.3.4%name", "name"):
            assert not transport.send(Endpoint(host, 9), b"x"), host
        assert not transport.errors  # it did not get as far as the system
        for host in ("::1%\0", "::1%none", "::1%\udcff"):
            assert not transport.send(Endpoint(host, 9), b"x"), host
        assert transport.sent_datagrams == 0
        assert set(transport.errors) <= {"TypeError", "ValueError", "UnicodeEncodeError", "OSError", "EINVAL", "ENODEV"}
    finally:
        transport.close()
