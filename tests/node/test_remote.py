"""``meshd remote`` against a router in memory. The real library and a real router are in tests/room/test_remote.py."""

import json
import sys
import time
from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from meshd.api.admin.remote import RemoteRoutes
from meshd.api.http.message import Request
from meshd.cli import main
from meshd.errors import CallerError, Conflict, Unauthorized
from meshd.install import bootstrap
from meshd.node.remote import choice, library, upnp
from meshd.node.remote.choice import RemoteChoice
from meshd.node.remote.router import RouterError, Rule
from meshd.node.remote.service import CHECK_S, RemoteService
from meshd.vocabulary import Endpoint

ANY = Endpoint("0.0.0.0", 8091)
DESK = Endpoint("192.168.1.2", 8091)
OURS = "meshd aaaaaaaa"
NEW_LEASE = Endpoint("192.168.1.77", 8091)
NAME = Endpoint("home.example.org", 0)


class Router:
    """A `Router` in memory. A ``secure`` one lets only the address that a rule leads to delete it, as miniupnpd does."""

    def __init__(self):
        self.host = "192.168.1.1"
        self.local_host = DESK.host
        self.udn = "uuid:home"
        self.mac = ""
        self.public = "203.0.113.7"
        self.rows = {}
        self.added = 0
        self.is_up = True
        self.secure = False
        self.look_up_error = None
        self.refusal = lambda _protocol, _lease_s: 0

    def wan_host(self):
        if not self.is_up:
            raise RouterError("TimeoutError")
        return self.public

    def look_up(self, port, protocol):
        if self.look_up_error or (port, protocol) not in self.rows:
            raise self.look_up_error or upnp_error(714)
        return self.rows[port, protocol]

    def add(self, port, protocol, rule):
        if code := self.refusal(protocol, rule.lease_s):
            raise upnp_error(code)
        self.added += 1
        self.rows[port, protocol] = rule

    def delete(self, port, protocol):
        if self.secure and self.rows[port, protocol].target.host != self.local_host:
            raise upnp_error(606)
        del self.rows[port, protocol]


def upnp_error(code):
    return RouterError(f"error {code}", code)


@pytest.fixture(autouse=True)
def router(monkeypatch):
    router = Router()
    monkeypatch.setattr(upnp, "discover", lambda _hosts: [router] * router.is_up)
    monkeypatch.setattr(upnp, "mac_of", lambda _host: router.mac)
    return router


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    records = ["203.0.113.7"]

    async def resolve(name):
        return [Endpoint(host, name.port) for host in records]

    monkeypatch.setattr("meshd.node.remote.service.literals", resolve)
    return records


def service(state, *, mesh=ANY, own=(DESK,), keyed=True, may_install=False):
    return RemoteService(
        Mock(), "a" * 32, state=state, mesh=mesh, addresses=lambda: own, keyed=keyed, may_install=may_install
    )


def switched_on(state, address=None, **node):
    remote = service(state, **node)
    trio.run(remote.turn_on, address)
    return remote


def checked(remote):
    """Run one periodic check, and return the status."""
    trio.run(remote._check)
    return remote.status()


def rows(port, host=DESK.host, description=OURS, lease_s=upnp.LEASE_S):
    return {(port, protocol): Rule(Endpoint(host, 8091), description, lease_s) for protocol in ("TCP", "UDP")}


def test_it_is_off_until_asked_and_then_maps_only_the_mesh_port(tmp_path, router):
    remote = service(tmp_path)
    assert not remote.status().on
    trio.run(remote.turn_on, None)
    assert (str(remote.outside), remote.status().by, router.rows) == ("203.0.113.7:8091", "upnp", rows(8091))
    assert service(tmp_path).status().on
    trio.run(remote.turn_off)
    assert (remote.outside, router.rows, service(tmp_path).status().on) == (None, {}, False)


def test_after_a_restart_it_follows_the_router_and_closes_the_port_at_its_end(tmp_path, router):
    choice.save(tmp_path, choice.RemoteChoice())
    remote = service(tmp_path)
    clock = MockClock()

    async def until(holds):
        with trio.fail_after(100_000 * CHECK_S):
            while not holds():
                clock.jump(0 if remote._turn.locked() else CHECK_S)
                await trio.testing.wait_all_tasks_blocked(0.001)

    async def play():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remote.run)
            await until(lambda: remote.outside)
            router.is_up = False
            await until(lambda: remote.warnings)
            assert remote.outside.host == "203.0.113.7"
            router.rows, router.public, router.is_up = {}, "203.0.113.99", True
            await until(lambda: remote.outside.host == "203.0.113.99")
            assert (router.rows, remote.warnings) == (rows(8091), [])
            nursery.cancel_scope.cancel()

    trio.run(play, clock=clock)
    assert router.rows == {}
    assert choice.load(tmp_path)


def test_a_lease_is_renewed_at_half_its_time_and_when_the_clock_is_set_back(router):
    clock = Mock()
    mapping = upnp.PortMapping(ANY, OURS, clock)
    saved = RemoteChoice()
    for now, added in ((1.0, 2), (upnp.LEASE_S / 2, 2), (upnp.LEASE_S / 2 + 1, 4), (0.0, 6)):
        clock.return_value = now
        saved = mapping.keep([DESK.host], saved).choice
        assert router.added == added


@pytest.mark.parametrize("code", [718, 501, 606])
def test_a_failed_renewal_deletes_nothing_and_keeps_the_port(tmp_path, router, code):
    switched_on(tmp_path)
    router.refusal = lambda *_: code
    remote = service(tmp_path)  # A new run renews at once.
    status = checked(remote)
    assert (status.address, router.rows) == ("203.0.113.7:8091", rows(8091))
    assert bool(status.problem) == (code != 718)
    router.rows = {}
    router.refusal = lambda *_: 0
    assert not checked(remote).problem
    assert router.rows.keys() == rows(8091).keys()


@pytest.mark.parametrize("secure", [False, True])
def test_the_port_outlasts_a_new_dhcp_lease(tmp_path, router, secure):
    own = [DESK]
    remote = switched_on(tmp_path, own=own)
    own[0] = NEW_LEASE
    vars(router).update(local_host=NEW_LEASE.host, secure=secure)
    assert checked(remote).address == "203.0.113.7:8091"
    if secure:
        assert router.rows == rows(8091) | rows(8092, NEW_LEASE.host)
        assert "former address" in remote.status().problem
        router.rows = rows(8092, NEW_LEASE.host)  # The former rule expires.
    assert not checked(remote).problem
    assert router.rows == rows(8091, NEW_LEASE.host)


def test_the_port_outlasts_restarts_and_a_dns_name_although_a_lower_one_is_free(tmp_path, router):
    router.rows = rows(8091, "192.168.1.3", "a game")
    switched_on(tmp_path)
    router.rows = {}
    assert checked(service(tmp_path)).address == "203.0.113.7:8092"
    assert switched_on(tmp_path, NAME).status().address == "home.example.org:8092"
    assert router.rows == rows(8092)


def test_the_state_and_mapping_of_an_older_version_are_taken_over_and_stay_readable_for_it(tmp_path, router):
    (tmp_path / choice.FILE).write_text("{}")
    router.rows = rows(8092, lease_s=3600)
    assert checked(service(tmp_path)).address == "203.0.113.7:8092"
    assert router.rows == rows(8092)
    saved = json.loads((tmp_path / choice.FILE).read_text())
    assert set(map(type, saved.values())) == {str}
    assert "address" not in saved


def test_a_manual_forward_stays_manual_and_a_new_dhcp_lease_is_reported(tmp_path, router):
    (tmp_path / choice.FILE).write_text('{"address": "home.example.org:8091"}')
    status = checked(service(tmp_path))
    assert (status.by, status.problem, router.rows) == ("hand", None, {})
    assert f"point the router's rule to {NEW_LEASE}" in checked(service(tmp_path, own=[NEW_LEASE])).problem


@pytest.mark.parametrize(("host", "port", "by"), [("192.168.1.3", 8092, "upnp"), (DESK.host, 8091, "hand")])
def test_the_rows_of_others_stay_as_they_are(tmp_path, router, host, port, by):
    router.rows = rows(8091, host, "by the owner")
    remote = switched_on(tmp_path)
    assert (remote.outside.port, remote.status().by) == (port, by)
    trio.run(remote.turn_off)
    assert router.rows == rows(8091, host, "by the owner")


def test_a_disabled_rule_of_the_owner_is_no_forward(tmp_path, router):
    router.rows = {key: replace(rule, enabled=False) for key, rule in rows(8091, description="mine").items()}
    assert switched_on(tmp_path).outside.port == 8092


@pytest.mark.parametrize("code", [None, 402, 501, 606, 713])
def test_only_error_714_means_that_a_port_is_free(tmp_path, router, code):
    remote = switched_on(tmp_path)
    router.look_up_error = upnp_error(code)
    trio.run(remote.turn_off)
    assert "has not confirmed" in checked(remote).problem
    with pytest.raises(Conflict):
        switched_on(tmp_path)
    assert router.added == 2
    router.look_up_error = None
    assert (checked(remote).problem, router.rows) == (None, {})


@pytest.mark.parametrize(("code", "accepted_s"), [(725, 0), (402, 0), (501, upnp.LONG_LEASE_S)])
def test_a_router_that_rejects_a_short_lease_gets_a_longer_one(tmp_path, router, code, accepted_s):
    router.refusal = lambda _protocol, lease_s: code * (lease_s != accepted_s)
    switched_on(tmp_path)
    assert router.rows == rows(8091, lease_s=accepted_s)


@pytest.mark.parametrize("was_on", [False, True])
def test_a_dns_name_works_with_upnp_and_a_stale_record_is_reported(tmp_path, router, dns, was_on):
    if was_on:
        switched_on(tmp_path)
    switched_on(tmp_path, NAME)
    assert router.rows == rows(8091)
    remote = service(tmp_path)
    router.public = "203.0.113.99"
    assert "resolves to 203.0.113.7, but the router has 203.0.113.99" in checked(remote).problem
    dns[0] = router.public
    status = checked(remote)
    assert (status.address, status.by, status.problem) == ("home.example.org:8091", "upnp", None)


@pytest.mark.parametrize("fault", [{"is_up": False}, {"refusal": lambda *_: 718}, {"public": "192.168.0.5"}])
def test_a_dns_name_without_upnp_is_a_manual_forward_and_the_cause_is_returned(tmp_path, router, fault):
    vars(router).update(fault)
    remote = service(tmp_path)
    assert "router" in trio.run(remote.turn_on, NAME)
    assert (remote.status().address, remote.status().by) == ("home.example.org:8091", "hand")


def test_a_dns_name_does_not_end_a_mapping_while_the_router_restarts(tmp_path, router):
    remote = switched_on(tmp_path)
    router.is_up = False
    with pytest.raises(Conflict, match="try again"):
        trio.run(remote.turn_on, NAME)
    assert remote.status().by == "upnp"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "elsewhere",
    [
        {"udn": "uuid:hotel", "mac": ""},
        {"mac": "hotel"},
        {"is_up": False, "mac": "hotel"},
        {"is_up": False, "mac": "", "local_host": "10.3.0.2"},
        {"is_up": False, "mac": "", "local_host": "198.51.100.2"},
    ],
)
def test_it_pauses_on_another_network_and_resumes_at_home(tmp_path, router, elsewhere, restarts):
    own = [DESK]
    router.mac = "home"
    remote = switched_on(tmp_path, own=own)
    at_home = dict(vars(router))
    vars(router).update(elsewhere, rows={}, public="198.51.100.1")
    own[0] = Endpoint(router.local_host, 8091)
    remote = service(tmp_path, own=own) if restarts else remote
    assert "paused" in checked(remote).problem
    assert (remote.outside, router.rows) == (None, {})
    vars(router).update(at_home, rows={}, udn="uuid:after a reboot", public="203.0.113.99")
    own[0] = DESK
    assert (checked(remote).address, router.rows) == ("203.0.113.99:8091", rows(8091))


def test_a_pulled_cable_is_not_blamed_on_the_router(tmp_path, router):
    switched_on(tmp_path)
    router.is_up = False
    assert checked(service(tmp_path, own=[])).problem == "this device has no network"


def test_the_command_accepts_a_new_router(tmp_path, router):
    switched_on(tmp_path)
    vars(router).update(udn="uuid:new", rows={}, public="198.51.100.1")
    assert (checked(switched_on(tmp_path)).address, router.rows) == ("198.51.100.1:8091", rows(8091))


@pytest.mark.parametrize("vpn", ["25.1.2.3", "26.1.2.3", "198.18.0.1", "198.19.0.1"])
def test_the_address_of_a_vpn_is_not_public(tmp_path, router, vpn):
    router.is_up = False
    with pytest.raises(Conflict, match=FORWARD):
        switched_on(tmp_path, own=[Endpoint(vpn, 8091), DESK])


def test_the_router_is_asked_before_an_own_address_is_taken(tmp_path):
    assert switched_on(tmp_path, own=[DESK, Endpoint("198.51.100.2", 8091)]).outside.host == "203.0.113.7"


def test_only_a_connection_from_the_internet_proves_the_port(tmp_path, router):
    remote = switched_on(tmp_path)
    for host in ("192.168.1.3", "25.1.2.3", router.public):
        remote.note_inbound(host)
    assert not remote.last_reached
    before = int(time.time())
    remote.note_inbound("198.51.100.1")
    checked(remote)
    assert service(tmp_path).last_reached >= before


FORWARD = "forward port 8091 for TCP and UDP to 192.168.1.2:8091"


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"is_up": False}, f"no router answers.*{FORWARD}.*--address"),
        ({"refusal": lambda protocol, _: 606 * (protocol == "UDP")}, f"allow that for 192.168.1.2.*{FORWARD}"),
        ({"refusal": lambda *_: 718}, f"8091 to 8098.*{FORWARD}"),
        ({"public": "192.168.0.5"}, f"double NAT.*{FORWARD}.*outer router, forward it to 192.168.0.5"),
        ({"public": "100.72.1.1"}, "CGNAT.*Tailscale"),
        ({"public": "25.1.1.1"}, "CGNAT.*Tailscale"),
        ({"public": ""}, "offline, or in a double NAT or CGNAT"),
    ],
)
def test_a_router_that_cannot_help_is_explained_and_nothing_changes(tmp_path, router, fault, said):
    vars(router).update(fault)
    remote = service(tmp_path)
    with pytest.raises(Conflict, match=said):
        trio.run(remote.turn_on, None)
    assert (remote.status().on, choice.load(tmp_path), router.rows) == (False, None, {})


def test_without_the_library_it_says_what_to_forward(tmp_path, monkeypatch):
    monkeypatch.setattr(upnp, "discover", Mock(side_effect=ImportError))
    with pytest.raises(Conflict, match=f"async-upnp-client.*{FORWARD}"):
        trio.run(service(tmp_path).turn_on, None)


@pytest.fixture
def pip(monkeypatch, router):
    """A fake pip. The UPnP library is missing until pip has run without an error."""
    pip = Mock()

    def discover(_hosts):
        if not pip.called or pip.side_effect:
            raise ImportError
        return installed(_hosts)

    installed = upnp.discover
    monkeypatch.setattr(upnp, "discover", discover)
    monkeypatch.setattr(sys, "base_prefix", "not the virtual environment")
    monkeypatch.setattr(bootstrap, "ensure_pip", Mock())
    monkeypatch.setattr(bootstrap, "pip", pip)
    return pip


def test_remote_on_installs_the_library(tmp_path, router, pip):
    switched_on(tmp_path, may_install=True)
    assert (router.rows, pip.call_count) == (rows(8091), 1)


def test_an_upgraded_node_warns_and_retries_until_it_has_the_library(tmp_path, router, pip):
    choice.save(tmp_path, RemoteChoice())
    remote = service(tmp_path, may_install=True)
    clock = MockClock()
    pip.side_effect = bootstrap.PackageMissing("no index")
    for _ in range(2):
        trio.run(remote._check, clock=clock)
        assert "UPnP library is missing (no index)" in remote.warnings[0]
    pip.assert_called_once()
    pip.reset_mock(side_effect=True)
    clock.jump(library.RETRY_S)
    trio.run(remote._check, clock=clock)
    assert (router.rows, remote.warnings) == (rows(8091), [])


def test_an_offline_node_installs_nothing_and_a_public_one_needs_no_library(tmp_path, pip):
    choice.save(tmp_path, RemoteChoice())
    assert "`offline`" in checked(service(tmp_path)).problem
    assert checked(service(tmp_path, own=[Endpoint("203.0.113.7", 8091)])).by == "none"
    pip.assert_not_called()


def test_an_address_by_hand_replaces_the_mapping_and_a_public_device_needs_none(tmp_path, router):
    remote = service(tmp_path)
    trio.run(remote.turn_on, None)
    trio.run(remote.turn_on, Endpoint("home.example.org", 18091))
    assert (remote.status().address, remote.status().by, router.rows) == ("home.example.org:18091", "hand", {})
    router.is_up = False
    server = service(tmp_path, own=[Endpoint("203.0.113.5", 8091)])
    trio.run(server.turn_on, None)
    assert (server.status().address, router.rows) == ("203.0.113.5:8091", {})
    router.is_up = True
    assert "paused" in checked(service(tmp_path)).problem
    assert router.rows == {}


@pytest.mark.parametrize(
    ("node", "said"), [({"keyed": False}, "no mesh key"), ({"mesh": Endpoint("::1", 1)}, "--mesh")]
)
def test_a_node_without_a_key_or_on_loopback_stays_closed(tmp_path, router, node, said):
    with pytest.raises(Conflict, match=said):
        trio.run(service(tmp_path, **node).turn_on, None)
    assert router.rows == {}


def test_a_damaged_choice_means_off_and_is_said(tmp_path):
    (tmp_path / choice.FILE).write_text("{")
    remote = service(tmp_path)
    assert not remote.status().on
    assert "cannot be read" in remote.warnings[0]


@pytest.mark.parametrize(
    ("body", "proven", "error"),
    [
        ({}, True, CallerError),
        ({"on": True, "adress": "a.example"}, True, CallerError),
        ({"on": True, "address": "a.example:8090"}, True, CallerError),
        ({"on": True}, False, Unauthorized),
    ],
)
def test_the_route_refuses_before_it_changes_anything(body, proven, error):
    remote, restart = Mock(), Mock()
    routes = RemoteRoutes(remote, remote.gate, restart, ANY, Endpoint("0.0.0.0", 8090))
    request = Request("POST", "/admin/remote", body=json.dumps(body).encode(), proven=proven)
    with pytest.raises(error):
        trio.run(routes._switch, request, Mock())
    assert not remote.mock_calls + restart.mock_calls


def command(monkeypatch, state, *words):
    monkeypatch.setattr(sys, "argv", ["meshd", "remote", *words, "--state-dir", str(state)])
    with pytest.raises(SystemExit) as ended:
        sys.exit(main())
    return ended.value.code or 0


@pytest.mark.parametrize("address", ["", "http://a.example", "localhost", "0.0.0.0", "a.example:0", "a.example:99999"])
def test_a_wrong_address_is_a_wrong_usage(tmp_path, monkeypatch, capsys, address):
    assert command(monkeypatch, tmp_path, "on", "--address", address) == 2
    assert "--address" in capsys.readouterr().err


def test_status_and_off_start_no_node(tmp_path, monkeypatch, capsys):
    choice.save(tmp_path, choice.RemoteChoice(Endpoint("a.example", 8091)))
    assert command(monkeypatch, tmp_path, "status", "--json") == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["on"], shown["address"]) == (True, "a.example:8091")
    assert command(monkeypatch, tmp_path, "off") == 0
    assert capsys.readouterr().out == "remote access is off\n"
    assert choice.load(tmp_path) is None
