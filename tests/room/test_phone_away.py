"""The manual's two recipes for a phone outside the home, with real WireGuard and Caddy behind NAT routers."""

import json
import os
import re
import shutil
import socket
import subprocess
from contextlib import contextmanager

import pytest

from benchmarks.rigs.routers import internet, spread_room
from meshd.cli import run
from meshd.cli.chaos import netlab
from meshd.cli.chaos.netlab import tool
from tests.fakes.https import trusting
from tests.rooms import MODEL, expected, until
from tests.source_tree import ROOT

pytestmark = [pytest.mark.netns, pytest.mark.skipif(bool(netlab.lacking()), reason=netlab.lacking())]

NAME = "home.example.org"
CURL = "curl", "-s", "--noproxy", "*", "--max-time", "60"
BODY = json.dumps({"prompt": "hello", "max_tokens": 4})


def needs(*programs):
    return pytest.mark.skipif(not all(map(shutil.which, programs)), reason=f"needs {' and '.join(programs)}")


def recipes(language):
    """Return the manual's code blocks in this language."""
    return re.findall(f"```{language}\n(.*?)```", (ROOT / "docs/network.md").read_text(encoding="utf-8"), re.DOTALL)


@pytest.fixture(scope="module")
def home():
    """desk and mini with half of the model each, their router, and a phone behind another router."""
    with internet(2) as net, spread_room(MODEL) as spread:
        router = net.router("192.168.1")
        desk = net.device(router)
        spread.add("desk", desk, "--layers", "0..15")
        spread.add("mini", net.device(router), "--layers", "15..30", "--join", desk.address)
        spread.wait()
        yield spread, router, net.device(net.router("192.168.7"))


@pytest.fixture
def invite(home, monkeypatch, capsys):
    """A function that runs ``meshd invite --ask-only`` on desk, and returns the link's URL and key."""
    spread = home[0]
    monkeypatch.setenv("MESHD_API_KEY", spread.room.key)

    def make(*flags):
        with spread.hosts["desk"].inside():
            assert run(["invite", "--ask-only", "--json", *flags]) == 0
        return json.loads(capsys.readouterr().out)["link"].split("/#key=")

    return make


def check_guest_access(phone, url, key, *options):
    def curl(path, *more):
        return tool(*phone.words([*CURL, *options, url + path, *more]))

    assert "/dashboard/app.js" in curl("/", "-H", "Accept: text/html")
    as_page = "-H", f"Origin: {url}", "-H", "X-Mesh-Page: 1", "-H", "Content-Type: application/json"
    assert json.loads(curl("/chain", *as_page, "-u", f":{key}", "-d", BODY))["tokens"] == expected("hello", 4)
    assert "a key is needed" in curl("/chain", "-d", BODY)


@contextmanager
def wireguard(host, file, config):
    """Run a tunnel on a host. All namespaces share the control sockets, so the file's name must be unique."""
    file.write_text(config)
    subprocess.run(host.words(["wg-quick", "up", file]), check=True, timeout=60)
    try:
        yield
    finally:
        tool(*host.words(["wg-quick", "down", file]))


@needs("wg-quick", "wireguard-go")
def test_a_vpn_on_one_node_reaches_the_whole_room(home, invite, tmp_path):
    spread, router, phone = home
    desk = spread.hosts["desk"]
    values = {NAME: router.address}
    for end in ("NODE", "PHONE"):
        private = tool("wg", "genkey").strip()
        values |= {f"{end}_PRIVATE_KEY": private, f"{end}_PUBLIC_KEY": tool("wg", "pubkey", text=private).strip()}
    at_desk, at_phone = (re.sub("|".join(values), lambda name: values[name[0]], text) for text in recipes("ini"))
    router.forward(51820, desk, 51820)
    with (
        wireguard(desk, tmp_path / f"wgd{os.getpid()}.conf", at_desk),
        wireguard(phone, tmp_path / f"wgp{os.getpid()}.conf", at_phone),
    ):
        url, key = invite("--vpn", "--state-dir", str(spread.room.nodes["desk"].home))
        assert url == "http://10.8.0.1:8090"
        check_guest_access(phone, url, key)


@needs("caddy")
def test_an_invite_made_through_caddy_works_from_outside(home, invite, tmp_path, monkeypatch):
    spread, router, phone = home
    desk = spread.hosts["desk"]
    router.forward(443, desk, 443)
    # The lab has no Let's Encrypt and no DNS, so Caddy's own CA and a fixed address stand in for them.
    (tmp_path / "Caddyfile").write_text("{\nlocal_certs\nskip_install_trust\n}\n" + recipes("caddyfile")[0])
    root = tmp_path / "caddy/pki/authorities/local/root.crt"
    options = "--cacert", root, "--resolve", f"{NAME}:443:{router.address}"
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _host, *rest, **more: resolve(desk.address, *rest, **more))
    folders = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(tmp_path))
    health = phone.words([*CURL, *options, f"https://{NAME}/healthz"])
    with subprocess.Popen(desk.words(["caddy", "run"]), cwd=tmp_path, env=os.environ | folders) as caddy:
        try:
            until(lambda: subprocess.run(health, check=False).returncode == 0, "Caddy has its certificate")
            context = trusting(root.read_bytes())
            monkeypatch.setattr("meshd.client.https._public", lambda: context)
            url, key = invite("--url", f"https://{NAME}")
            assert url == f"https://{NAME}"
            check_guest_access(phone, url, key, *options)
        finally:
            caddy.kill()
