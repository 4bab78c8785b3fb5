"""What a caller on the node's own machine may do without a key: its own user, other users, and strangers behind a proxy."""

import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import httpx
import pytest
import trio

from meshd.api.admin.invites import InviteApi
from meshd.api.app import App
from meshd.api.http.guards import Access, ApiKey, Guards, KeyRefused, Right
from meshd.api.http.message import Request
from meshd.cli.shared.common import api_key
from meshd.config import load
from meshd.node.listen import guards_of
from meshd.system import socket_owner
from meshd.system.socket_owner import NOBODY, ROOT
from tests.api.rig import Rig, client, served
from tests.fakes.chain import FakeChain

KEY = "room-key-0123456789"
GUARDS = Guards(Access((ApiKey.of(KEY, Right.ADMIN, own=True),)))
KEYED = {"Authorization": f"Bearer {KEY}"}
REPOSITORY = Path(__file__).resolve().parents[2]

can_tell = pytest.mark.skipif(not socket_owner.is_supported(), reason="this system does not name a socket's owner")
as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="only root can be another user")


def local(user, **headers):
    return Request("GET", "/", headers=headers, client="127.0.0.1", user=user)


@contextmanager
def connected_as(user, url):
    """A socket belongs to the user who makes it, which a child process does here."""
    ours, theirs = socket.socketpair()
    make = "import os, socket; os.setuid(%d); s = socket.socket(); socket.send_fds(socket.socket(fileno=0), [b'.'], [s.fileno()])"
    with ours, theirs:
        subprocess.run([sys.executable, "-c", "import array; " + make % user], stdin=theirs, check=True)
        with socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0]) as made:
            made.connect(("127.0.0.1", httpx.URL(url).port))
            yield made


def status_as(user, url, path):
    with connected_as(user, url) as stream:
        stream.sendall(f'POST {path} HTTP/1.0\r\nContent-Length: 15\r\n\r\n{{"prompt":"hi"}}'.encode())
        return int(b"".join(iter(lambda: stream.recv(65536), b"")).split()[1])


@can_tell
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_an_open_socket_is_its_users_and_a_closed_one_nobodys(host):
    try:
        door = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError:
        pytest.skip("no IPv6 here")
    with door, socket.create_connection(door.getsockname()[:2]) as caller, door.accept()[0] as taken:
        ends = taken.getpeername()[:2], taken.getsockname()[:2]
        assert socket_owner.socket_owner(*ends) == ROOT
        caller.close()  # the kernel's table now says uid 0
        assert socket_owner.socket_owner(*ends) == NOBODY
        assert socket_owner.socket_owner(ends[1], (host, 1)) == NOBODY  # not the listener's owner


@can_tell
@as_root
def test_another_user_may_ask_with_a_cache_of_its_own_and_change_nothing():
    rig = Rig(FakeChain((65,)))
    with served(rig, guards=GUARDS) as url:
        assert [status_as(user, url, "/chain") for user in (0, 4001, 4002)] == [200, 200, 200]
        assert [status_as(user, url, "/admin/drain") for user in (4001, 0)] == [401, 200]
    assert rig.calls == ["drain"]
    assert len({request.tenant for request in rig.chain.requests}) == 3


def test_an_ended_link_is_refused_behind_a_proxy_that_adds_no_header():
    with pytest.raises(KeyRefused, match="has ended"):
        Access().caller(local(33, authorization="Bearer mesh-ask-0123"), Right.INFER)


def test_where_the_system_cannot_tell_the_commands_prove_themselves_with_the_local_key(tmp_path, monkeypatch):
    monkeypatch.setattr(socket_owner, "is_supported", lambda: False)
    monkeypatch.delenv("MESHD_API_KEY", raising=False)
    with client(Rig(), guards=guards_of(load(["--state-dir", str(tmp_path)], {}), None)) as http:
        assert http.get("/mesh/caller").json() == {"right": "admin", "proven": False}
        assert http.get("/mesh/caller", headers={"x-api-key": api_key(tmp_path)}).json()["proven"]


def test_an_address_alone_does_not_invite_a_device():
    invites = InviteApi(Mock(), Mock(), config=Mock(), http=Mock(), mesh=Mock(), reload=Mock(), background=Mock())
    plan = App(Rig().node(), more_routes=invites.routes()).plan
    asked = Request("POST", "/admin/invite", client="127.0.0.1", user=None)
    with pytest.raises(KeyRefused, match="cannot tell who calls"):
        trio.run(plan(asked, None).answer, asked, Mock())


def test_readiness_names_no_model_to_a_stranger():
    with client(Rig(), guards=GUARDS) as http:
        stranger = http.get("/readyz?model=tin", headers={"Via": "1.1 proxy"})
        owner = http.get("/readyz?model=tin")
    assert (stranger.status_code, "tiny" in stranger.text, "tiny" in owner.text) == (404, False, True)


def test_the_dashboard_asks_for_a_key_where_a_proxy_replaces_the_host():
    page = {"Origin": "http://llm.example", "X-Mesh-Page": "1"}
    with client(Rig(FakeChain((65,))), guards=GUARDS) as http:
        answers = [http.post("/chain", json={"prompt": "hi"}, headers=page | key) for key in ({}, KEYED)]
        answers.append(http.get("/", headers={"Origin": page["Origin"], "Sec-Fetch-Site": "same-origin"}))
    assert [answer.status_code for answer in answers] == [401, 200, 200]


# --- real proxies -----------------------------------------------------------------------------------------------------


def nginx(folder, port, node):
    """The block that the docs show."""
    block = re.search(r"```nginx\n(.*?)```", (REPOSITORY / "docs/apps.md").read_text(), re.DOTALL)[1]
    paths = "".join(f"{kind}_temp_path {folder};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    server = f"server {{ listen 127.0.0.1:{port}; {block.replace('127.0.0.1:8090', node)} }}"
    main = f"daemon off; master_process off; pid {folder}/pid; events {{}}"
    (folder / "conf").write_text(f"{main} http {{ access_log off; {paths} {server} }}")
    return ["nginx", "-e", "stderr", "-c", str(folder / "conf")]


def haproxy(folder, port, node):
    """The file that is shipped."""
    config = (REPOSITORY / "deploy/haproxy.cfg").read_text()
    config = re.sub(r"(?ms)^resolvers .*?(?=^frontend)", "", config).replace(" resolvers docker", "")
    config = re.sub(r"(?m)^    server .*\n", "", config) + f"    server n1 {node}\n"
    (folder / "conf").write_text(config.replace("bind :8080", f"bind 127.0.0.1:{port}"))
    return ["haproxy", "-db", "-f", str(folder / "conf")]


@pytest.mark.parametrize("proxy", [nginx, haproxy])
def test_behind_a_proxy_the_page_loads_and_all_else_needs_the_key(proxy, tmp_path):
    if shutil.which(proxy.__name__) is None:
        pytest.skip(f"{proxy.__name__} is not installed")
    page = {"Host": "llm.example:8080", "Origin": "http://llm.example:8080"}
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    patient = httpx.HTTPTransport(retries=7)  # until the proxy listens
    outside = httpx.Client(base_url=f"http://127.0.0.1:{port}", headers=page, transport=patient, timeout=30)
    with served(Rig(FakeChain((65,))), guards=GUARDS) as url:
        words = proxy(tmp_path, port, url.removeprefix("http://"))
        with subprocess.Popen(words) as running, outside:
            try:
                assert outside.get("/").status_code == 200
                for path in ("/chain", "/admin/drain"):
                    assert outside.post(path, json={"prompt": "hi"}).status_code == 401
                    assert outside.post(path, json={"prompt": "hi"}, headers=KEYED).status_code == 200
            finally:
                running.kill()
