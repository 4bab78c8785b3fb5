"""A room with ``--tls auto``, and a phone on its network."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx
import openai
import pytest

from benchmarks.rigs.routers import internet, spread_room
from meshd.api.http.tls import TlsAcceptor
from meshd.cli.chaos import netlab
from meshd.cli.local_room import LocalRoom
from meshd.client import Client, RequestFailed
from meshd.links.identity import mesh_key
from meshd.links.identity.https_authority import authority_pem, fingerprint
from meshd.node.https.files import CertificatePair
from tests.api.dashboard import steps
from tests.api.dashboard.browser import Browser, chromium
from tests.api.rig import Rig, served
from tests.fakes.https import KEY, trusting, write_pair
from tests.rooms import MODEL, expected, meshd, noise, until

QUESTION = "Where is the spare key hidden?"
_ALL_PROTOCOLS = socket.htons(3)
_SO_RCVBUFFORCE = 33

in_a_home = pytest.mark.skipif(bool(netlab.lacking()), reason=netlab.lacking())
with_browser = pytest.mark.skipif(not (chromium() and shutil.which("certutil")), reason="needs chromium and certutil")


def on(host, *words, **variables):
    """What a command prints on a host."""
    done = subprocess.run(
        host.words(words), capture_output=True, text=True, timeout=120, check=False, env=os.environ | variables
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def command(host, *words, **variables):
    return on(host, sys.executable, "-m", "meshd", *words, **variables)


@contextmanager
def captured(host):
    """Yield a buffer that afterwards has all packets of a host's network."""
    packets = bytearray()
    with host.inside(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, _ALL_PROTOCOLS) as tap:
        tap.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 27)
        tap.bind(("eth0", 0))
        yield packets
        with suppress(BlockingIOError):
            while True:
                packets += tap.recv(1 << 17, socket.MSG_DONTWAIT)


@contextmanager
def browser_that_trusts(authority, home, monkeypatch, *flags):
    """Chromium for a user who has installed this authority."""
    store = home / ".pki/nssdb"
    store.mkdir(parents=True)
    for words in (["-N", "--empty-password"], ["-A", "-t", "C,,", "-n", "room", "-a"]):
        subprocess.run(["certutil", "-d", f"sql:{store}", *words], input=authority, check=True, timeout=60)
    monkeypatch.setenv("HOME", str(home))
    with Browser(flags=flags) as browser:
        yield browser


def navigation_error(page, url):
    """Open a page, and return Chromium's error or "".

    Chromium cancels its requests when an interface gets an address, as a new namespace's does after a second or two.
    """

    def settled():
        error = page.send("Page.navigate", {"url": url}).get("errorText", "")
        return error != "net::ERR_NETWORK_CHANGED" and [error]

    return until(settled, "the network stops changing")[0]


@pytest.fixture(scope="module")
def home():
    """desk and mini with the whole model each, and a phone."""
    with internet(1) as net, spread_room(MODEL, "--tls", "auto") as spread:
        router = net.router("192.168.1")
        desk, mini, phone = (net.device(router) for _ in range(3))
        spread.add("desk", desk)
        spread.add("mini", mini, "--join", desk.address)
        spread.wait(replicas=2)
        own = "--state-dir", str(spread.room.nodes["desk"].home)
        keyed = {"MESHD_MESH_KEY": str(spread.room.home / "mesh.key")}
        authority = command(desk, "key", "show", "--ca", *own, **keyed).encode()
        invite = json.loads(command(desk, "invite", "--ask-only", "--json", *own, **keyed))
        yield spread, phone, authority, invite
        assert [noise(spread.room, name) for name in spread.hosts] == ["", ""]


@pytest.mark.netns
@in_a_home
def test_programs_on_another_device_get_answers_and_nothing_is_in_clear(home, tmp_path):
    _, phone, authority, invite = home
    url, _, key = invite["link"].partition("/#key=")
    plain = "http://192.168.1.2:8090"
    assert (url, invite["trust"]) == (
        "https://192.168.1.2:8090",
        {"link": f"{plain}/ca.crt", "sha256": fingerprint(authority)},
    )
    (tmp_path / "room.pem").write_bytes(authority)
    body = json.dumps({"prompt": QUESTION, "max_tokens": 4})
    with captured(phone) as packets:
        assert on(phone, "curl", "-sf", "--noproxy", "*", "http://192.168.1.3:8090/ca.crt").encode() == authority
        curl = "curl", "-sSf", "--noproxy", "*", "--cacert", tmp_path / "room.pem", "-u", f":{key}", "-d", body
        assert json.loads(on(phone, *curl, f"{url}/chain"))["tokens"] == expected(QUESTION, 4)
        with httpx.Client(verify=trusting(authority), trust_env=False) as http:
            app = openai.OpenAI(base_url=f"{url}/v1", api_key=key, http_client=http)
            assert list(app.completions.create(model="hash:30", prompt=QUESTION, max_tokens=4, stream=True))
        with Client(plain, key=key) as client:
            assert client.ask(QUESTION, max_tokens=4)["tokens"] == expected(QUESTION, 4)
            assert client.get("/mesh/peers")["peers"][0]["http"] == "https://192.168.1.3:8090"
            assert {each["labels"]["__scheme__"] for each in client.get("/mesh/targets")} == {"https"}
        assert command(phone, "dashboard", "--print", "--url", plain, MESHD_API_KEY=key).strip() == invite["link"]
    assert b"GET /ca.crt" in packets
    assert not re.search(b"mesh-ask-|uthorization|spare key", packets)


@pytest.mark.netns
@in_a_home
def test_a_plain_request_from_elsewhere_gets_only_what_is_public(home):
    spread, phone, *_ = home
    keyed = {"Authorization": f"Bearer {spread.room.key}"}
    for host in (phone, spread.hosts["desk"]):
        with host.inside(), httpx.Client(base_url="http://192.168.1.2:8090", trust_env=False) as http:
            refused = http.post("/admin/invite", json={"ask_only": True}, headers=keyed)
            assert (refused.status_code, refused.json()["error"]["code"]) == (403, "https_required")
            assert http.get("/", headers={"Accept": "text/html"}).headers["location"] == "https://192.168.1.2:8090/"
            by_name = {"Host": "desk:8090", "Accept": "text/html"}
            assert http.get("/", headers=by_name).headers["location"] == "https://192.168.1.2:8090/"
            assert "use https://192.168.1.2:8090" in http.get("/status", headers=by_name).text
            assert http.get("/readyz").status_code == 200


@pytest.mark.netns
@pytest.mark.browser
@in_a_home
@with_browser
def test_a_chat_in_the_dashboard_shows_no_warning_no_key_and_no_text(home, tmp_path, monkeypatch):
    spread, phone, authority, invite = home
    with captured(phone) as packets, browser_that_trusts(authority, tmp_path, monkeypatch) as browser:
        page = browser.page(invite["link"].replace("https:", "http:"))  # as a link from before
        steps.room_is(page, "ready")
        assert page.js("[isSecureContext, location.protocol]") == [True, "https:"]
        steps.configure(page, max_tokens=8)
        assert steps.ask(page, QUESTION)
        assert page.console == []
        spread.room.kill("desk")
        page.until("document.querySelector('#notice a')?.href.startsWith('https://192.168.1.3:8090/#')", 60)
        page.click("#notice a")
        page.until("location.hostname === '192.168.1.3'")
        steps.shows(page, ".turn", QUESTION)
    assert b"GET / HTTP" in packets
    assert not re.search(b"mesh-ask-|uthorization|spare key", packets)


@pytest.mark.netns
@pytest.mark.browser
@in_a_home
@with_browser
def test_a_thief_with_the_mesh_key_cannot_pose_as_a_public_site(tmp_path, monkeypatch):
    own = "llm.example.org", "11.0.0.7", "dev"
    allowed = *own, "desk.local", "192.168.7.7"
    refused = "example.org", "a.llm.example.org", "bank.dev", "11.0.0.8", "[2a00::8]"
    authority = authority_pem(KEY, own)
    (tmp_path / "room.pem").write_bytes(authority)
    forged = []
    with (
        internet(1) as net,
        (host := net.public_host()).inside(),
        served(Rig(), tls=TlsAcceptor(lambda _call: forged[-1])) as url,
        browser_that_trusts(authority, tmp_path, monkeypatch, "--host-resolver-rules=MAP * 127.0.0.1") as browser,
    ):
        page = browser.page("about:blank", fresh=False)
        for number, name in enumerate((*allowed, *refused)):
            forged.append(CertificatePair.load(*write_pair(tmp_path / str(number), name.strip("[]"))).served)
            posed = url.replace("http://127.0.0.1", f"https://{name}") + "/dashboard/icon.svg"
            objection = navigation_error(page, posed)
            curl = (
                "curl",
                "-s",
                "--noproxy",
                "*",
                "--connect-to",
                "::127.0.0.1:",
                "--cacert",
                tmp_path / "room.pem",
                posed,
            )
            status = subprocess.run(host.words(curl), capture_output=True, timeout=60, check=False).returncode
            assert (name, objection[:13], status) == ((name, "", 0) if name in allowed else (name, "net::ERR_CERT", 60))


@pytest.mark.daemon
def test_a_node_takes_up_a_renewal_and_restarts_only_with_files_that_match(tmp_path):
    old, new = (write_pair(tmp_path / name, name) for name in ("old.local", "new.local"))
    with LocalRoom(MODEL) as room:
        node = room.add("desk", "--tls-cert", str(old[0]), "--tls-key", str(old[1]))
        room.wait(replicas=1)

        def status_as(name):
            with (
                suppress(httpx.ConnectError),
                httpx.Client(verify=trusting(authority_pem(KEY)), trust_env=False) as http,
            ):
                url = f"https://{node.http}/status"
                return http.get(url, headers={"Host": name}, extensions={"sni_hostname": name}).status_code
            return None

        new[0].replace(old[0])
        until(lambda: any(event["ev"] == "tls" for event in node.events()), "the node has seen half a renewal")
        with room.client("desk") as client, pytest.raises(RequestFailed, match="is not the key of the first"):
            client.post("/admin/restart")
        assert status_as("old.local") == 200
        assert "is not the key" in meshd("doctor", "--json", "--url", node.url).stdout
        new[1].replace(old[1])
        until(lambda: status_as("new.local") == 200, "the new name is served")
        named = f"https://new.local:{httpx.URL(node.url).port}"
        with room.client("desk") as client:
            assert "is not the key" not in str(client.get("/status")["warnings"])
            me = client.get("/mesh/peers")["self"]
            assert (me["http"], me["http_direct"]) == (named, f"https://{node.http}")
            assert client.get("/mesh/targets")[0]["targets"] == [named.removeprefix("https://")]
        logged = {event["http"] for event in node.events() if event["ev"] in ("listening", "ready")}
        assert logged == {named.replace("new", "old")}
        assert noise(room, "desk") == ""


@pytest.mark.daemon
def test_the_first_invite_brings_https_and_a_new_mesh_key_a_new_authority():
    with LocalRoom(MODEL) as room:
        node = room.add("desk", "--tls", "auto", "--host-names", "llm.example.org")
        room.wait(replicas=1)
        own = "--state-dir", str(node.home)
        shown = meshd("invite", "--ask-only", *own).stdout
        first = meshd("key", "show", "--ca", *own).stdout.encode()
        for part in ("must trust", f"{node.url}/ca.crt", fingerprint(first), f"https://{node.http}/#key="):
            assert part in shown

        def is_accepted_by(authority):
            with suppress(httpx.ConnectError), httpx.Client(verify=trusting(authority), trust_env=False) as http:
                return http.get(
                    f"https://{node.http}/healthz", extensions={"sni_hostname": "llm.example.org"}
                ).is_success
            return False

        assert is_accepted_by(first)
        ring = mesh_key.load(node.home / "mesh.key").add(mesh_key.MeshKey.generate()).use()
        mesh_key.save(node.home / "mesh.key", ring)
        second = meshd("key", "show", "--ca", *own).stdout.encode()
        until(lambda: is_accepted_by(second), "the new authority is in use")
        assert not is_accepted_by(first)
        assert noise(room, "desk") == ""
