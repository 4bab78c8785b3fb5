"""Which address an invite carries, on a device with a LAN, a VPN or an open port."""

import json
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.api.admin import invites
from meshd.api.http.message import Request
from meshd.errors import Conflict
from meshd.gossip.addresses import Interface
from meshd.gossip.invites.link import JoinLink
from meshd.vocabulary import Endpoint

LAN = Interface("eth0", ("192.168.1.5",))
TAILNET = Interface("tailscale0", ("100.64.0.7",), point_to_point=True)


def invite(monkeypatch, present, *, http="0.0.0.0", advertise=None, outside=None, **body):
    monkeypatch.setattr(invites, "interfaces", lambda: present)
    monkeypatch.setattr(invites, "own_wheel", lambda: b"wheel")
    monkeypatch.setattr("meshd.install.offer.own_offer", dict)
    service = Mock(save=AsyncMock(), spread=AsyncMock(return_value=[]))
    service.table.ring.first.key_id.return_value = b"keyi"
    sockets = Mock(http=Endpoint(http, 8090), mesh=Endpoint("0.0.0.0", 8091))
    config = Mock(advertise=advertise, advertise_http=None)
    node = Mock(models=list, directory=lambda: Mock(me=Mock(advert=Mock(outside=outside))))
    api = invites.InviteApi(
        node, service, config=config, http=sockets.http, mesh=sockets.mesh, reload=Mock(), background=Mock()
    )
    request = Request("POST", "/admin/invite", body=json.dumps({"ask_only": True, **body}).encode(), proven=True)
    return json.loads(trio.run(api._invite, request, Mock()).body)


def test_an_invite_has_the_lans_address_and_tells_of_the_vpn(monkeypatch):
    made = invite(monkeypatch, [TAILNET, LAN])
    assert made["link"].startswith("http://192.168.1.5:8090/")
    assert made["notice"] == "For a device in another place, run `meshd invite --vpn`."


@pytest.mark.parametrize(("present", "body"), [([TAILNET, LAN], {"vpn": True}), ([TAILNET], {})])
def test_an_invite_has_the_vpns_address_on_request_or_for_lack_of_another(monkeypatch, present, body):
    made = invite(monkeypatch, present, **body)
    assert (made["link"].startswith("http://100.64.0.7:8090/"), made["notice"]) == (True, "")


def test_a_node_that_the_vpn_does_not_reach_says_so(monkeypatch):
    assert "not for the VPN" in invite(monkeypatch, [TAILNET, LAN], http="192.168.1.5", vpn=True)["notice"]
    with pytest.raises(Conflict, match="no address of WireGuard or Tailscale"):
        invite(monkeypatch, [LAN], vpn=True)


PUBLIC = Endpoint("203.0.113.7", 8091)
NAME = Endpoint("home.example.org", 8091)


@pytest.mark.parametrize("opened", [{"outside": PUBLIC}, {"advertise": PUBLIC}, {"advertise": NAME}])
def test_the_routers_address_never_gets_the_http_port(monkeypatch, opened):
    monkeypatch.setattr(invites, "literals", AsyncMock(return_value=[PUBLIC]))
    (outside,) = opened.values()
    made = invite(monkeypatch, [LAN], ask_only=False, **opened)
    link = JoinLink.parse(made["link"])
    assert (link.http, link.mesh) == (Endpoint("192.168.1.5", 8090), (outside, Endpoint("192.168.1.5", 8091)))
    assert f'"https://{outside},192.168.1.5:8091/' in made["line"]
    guest = invite(monkeypatch, [LAN], **opened)
    assert guest["link"].startswith("http://192.168.1.5:8090/")
    assert "at home only" in guest["notice"]
    assert "A phone away from home" in guest["notice"]
    assert "from outside, paste the line" in made["notice"]


@pytest.mark.parametrize(
    ("host", "present"), [("192.168.7.7", [LAN]), (PUBLIC.host, [Interface("eth0", (PUBLIC.host,))])]
)
def test_the_host_of_a_container_and_a_servers_own_address_keep_it(monkeypatch, host, present):
    link = JoinLink.parse(invite(monkeypatch, present, ask_only=False, advertise=Endpoint(host, 0))["link"])
    assert (link.http, link.mesh) == (Endpoint(host, 8090), ())
