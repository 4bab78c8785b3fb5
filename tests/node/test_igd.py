"""The UPnP library against a fake device on loopback. Only the SSDP search is replaced."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import AsyncMock

import pytest

from meshd.node.remote import igd, router
from meshd.node.remote.router import RouterError

LOOPBACK = "127.0.0.1"
ACTIONS = """<scpd xmlns="urn:schemas-upnp-org:service-1-0"><serviceStateTable/>
<actionList><action><name>GetSpecificPortMappingEntry</name></action></actionList></scpd>"""


def description(*services):
    listed = "".join(
        f"<service><serviceType>urn:schemas-upnp-org:service:{name}:1</serviceType>"
        f"<SCPDURL>/{name}</SCPDURL><controlURL>/control</controlURL></service>"
        for name in services
    )
    device = f"<device><UDN>uuid:1</UDN><serviceList>{listed}</serviceList></device>"
    return f'<root xmlns="urn:schemas-upnp-org:device-1-0">{device}</root>'


def soap(body):
    return f'<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>{body}</s:Body></s:Envelope>'


def fault(code):
    error = f'<UPnPError xmlns="urn:schemas-upnp-org:control-1-0"><errorCode>{code}</errorCode></UPnPError>'
    return soap(f"<s:Fault><detail>{error}</detail></s:Fault>")


@pytest.fixture
def pages(monkeypatch):
    """Yield the device's status and body for each path. The description of one of its services is missing."""
    pages = {"/": (200, description("Missing", "WANPPPConnection")), "/WANPPPConnection": (200, ACTIONS)}

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = pages.get(self.path, (404, ""))
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body.encode())

        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with HTTPServer((LOOPBACK, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setattr(igd, "_search", AsyncMock(return_value=[f"http://{LOOPBACK}:{server.server_port}/"]))
        yield pages
        server.shutdown()


@pytest.mark.parametrize("body", [description("AVTransport"), "<html>", ""], ids=["a TV", "no XML", "empty"])
def test_another_device_is_no_router(pages, body):
    pages["/"] = 200, body
    assert igd.discover([LOOPBACK]) == []


@pytest.mark.parametrize(
    ("status", "body", "code"),
    [
        pytest.param(500, fault(714), 714, id="free"),
        pytest.param(200, fault(606), 606, id="a fault with status 200"),
        pytest.param(500, fault("x"), None, id="no number"),
        pytest.param(503, "busy\n", None, id="no XML"),
        pytest.param(200, soap("<GetSpecificPortMappingEntryResponse/>"), None, id="no fields"),
        pytest.param(500, fault(714) + " " * 300_000, None, id="too long"),
    ],
)
def test_a_failed_look_up_has_the_routers_code_or_none(pages, status, body, code):
    pages["/control"] = status, body
    (found,) = igd.discover([LOOPBACK])
    with pytest.raises(RouterError) as failure:
        found.look_up(8091, "TCP")
    assert failure.value.code == code
    assert "\n" not in str(failure.value)


@pytest.mark.parametrize("location", ["http://127.0.0.2/", "http://[", ""])
def test_a_search_response_may_point_only_to_its_sender(location):
    assert igd._location_untrusted({"location": location, "_host": LOOPBACK}) is None


@pytest.mark.parametrize(
    ("mac", "counts"), [("3c:a6:2f:00:00:01", True), ("46:fe:55:00:00:01", False), ("00:00:00:00:00:00", False)]
)
def test_only_a_manufacturers_mac_address_identifies_a_router(tmp_path, monkeypatch, mac, counts):
    table = tmp_path / "arp"
    table.write_text(f"IP address HW type Flags HW address Mask Device\n192.168.1.1 0x1 0x2 {mac} * eth0\n")
    monkeypatch.setattr(router, "_ARP_TABLE", table)
    assert router.mac_of("192.168.1.1") == (mac if counts else "")
