"""Which address an invite carries, on a device with a LAN and a VPN."""

import json
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.api.admin import invites
from meshd.api.http.message import Request
from meshd.errors import Conflict
from meshd.gossip.addresses import Interface
from meshd.vocabulary import Endpoint

LAN = Interface("eth0", ("192.168.1.5",))
TAILNET = Interface("tailscale0", ("100.64.0.7",), point_to_point=True)


def invite(monkeypatch, present, *, http="0.0.0.0", **body):
    monkeypatch.setattr(invites, "interfaces", lambda: present)
    service = Mock(save=AsyncMock(), spread=AsyncMock(return_value=[]))
    sockets = Mock(http=Endpoint(http, 8090), mesh=Endpoint("0.0.0.0", 8091))
    config = Mock(advertise=None, advertise_http=None)
    api = invites.InviteApi(Mock(), service, config=config, http=sockets.http, mesh=sockets.mesh, reload=Mock())
    request = Request("POST", "/admin/invite", body=json.dumps({"ask_only": True, **body}).encode())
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
