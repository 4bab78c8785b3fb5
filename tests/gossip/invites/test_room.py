"""Two real nodes: the first has no key until it invites, and the second pastes the line into sh."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from meshd import cli
from meshd.cli.local_room import free_ports
from meshd.cli.room.invite import redeem
from meshd.cli.shared import background
from meshd.cli.shared.restart import restart
from meshd.errors import Forbidden
from meshd.gossip.invites.link import JoinLink
from meshd.install.without_python import fetching_python
from meshd.links.identity import mesh_key
from tests.api.dashboard.browser import Browser, chromium
from tests.rooms import meshd, one_line, until

pytestmark = pytest.mark.daemon

LAN = "127.0.0.2"  # answers only once a node listens on all addresses


def device(folder, *settings):
    http, mesh = free_ports("0.0.0.0", 2)
    lines = [f"http = {http}", f"mesh = {mesh}", f'advertise = "{LAN}"', "mdns = false", *settings]
    (folder / "meshd.toml").write_text("\n".join(lines))
    return folder


def paste(line, state):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables = {**os.environ, "PATH": path, "MESHD_STATE_DIR": str(state), "XDG_DATA_HOME": str(state)}
    return subprocess.run(
        ["sh", "-c", line],
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    if sys.platform != "linux":
        pytest.skip("needs sh and a second loopback address")
    first = device(tmp_path_factory.mktemp("first"), 'name = "first"', 'model = "hash:4"')
    second = device(tmp_path_factory.mktemp("second"))
    try:
        node = background.start(first)
        with node.client() as client:
            until(lambda: client.get("/status")["state"] == "ready", "the model")
        invited = meshd("invite", "--json", "--state-dir", str(first))
        assert invited.returncode == 0, invited.stderr
        made = json.loads(invited.stdout)
        pasted = paste(made["line"], second)
        assert pasted.returncode == 0, pasted.stderr
        yield SimpleNamespace(first=node, second=background.find(second), invited=invited, made=made, pasted=pasted)
    finally:
        background.stop(second)
        background.stop(first)


def post(node, path="/admin/invite", **body):
    with node.client() as client:
        return client.post(path, body)


def as_guest(node, made, path="/chain"):
    headers = {"Authorization": f"Bearer {made['link'].partition('#key=')[2]}", "X-Forwarded-For": "192.0.2.1"}
    body = {"prompt": "hi", "deadline_ms": 60_000}
    return httpx.post(node.url + path, json=body, headers=headers, timeout=70, trust_env=False).status_code


def test_one_line_makes_a_room_of_two(room):
    assert "open itself to the network" in room.invited.stderr
    assert room.made["link"].startswith(f"http://{LAN}:")
    assert "in the room with first" in room.pasted.stdout
    assert room.pasted.stdout.splitlines()[-1].startswith("this device ")
    assert mesh_key.load(room.first.state / "mesh.key") == mesh_key.load(room.second.state / "mesh.key")
    assert not (room.second.state / "meshd-env").exists()


def test_a_link_works_once_and_a_member_may_paste_it_again(room, tmp_path, capsys):
    assert cli.run(["join", room.made["link"], "--state-dir", str(device(tmp_path))]) == 1
    assert "was used" in one_line(capsys.readouterr().err)
    assert not (tmp_path / "mesh.key").exists()
    assert cli.run(["join", room.made["link"], "--state-dir", str(room.second.state)]) == 0


def test_the_line_fails_in_one_line(room, tmp_path):
    for pattern, wrong, cause in (
        (r"sha256=\w+", f"sha256={'0' * 64}", "wrong hash"),
        (r":\d+/", f":{free_ports(LAN, 1)[0]}/", "is the inviting node up"),
    ):
        failed = paste(re.sub(pattern, wrong, room.made["line"]), tmp_path)
        assert failed.returncode == 1
        assert cause in one_line(failed.stderr)


def test_an_ask_only_key_asks_everywhere_until_any_node_revokes_it(room):
    guest, newcomer = post(room.first, ask_only=True), post(room.first)
    assert as_guest(room.first, guest) == as_guest(room.second, guest) == 200
    assert as_guest(room.second, guest, "/admin/invite") == 403
    assert post(room.second, "/admin/invite/revoke")["unreached"] == []
    assert as_guest(room.first, guest) == as_guest(room.second, guest) == 401
    with pytest.raises(Forbidden):
        redeem(JoinLink.parse(newcomer["link"]))


def test_invites_survive_a_restart_and_end_with_their_time(room):
    brief, newcomer = post(room.second, ask_only=True, ttl_s=1), post(room.second)
    with room.second.client() as client:
        restart(client)
    assert redeem(JoinLink.parse(newcomer["link"]))[0] == mesh_key.load(room.first.state / "mesh.key").first
    until(lambda: as_guest(room.first, brief) == as_guest(room.second, brief) == 401, "the key expires")


def test_a_node_changes_rooms_keeps_its_old_key_and_learns_earlier_invites(room, tmp_path):
    guest, former = post(room.first, ask_only=True), mesh_key.KeyRing((mesh_key.MeshKey.generate(),))
    mesh_key.save(tmp_path / "mesh.key", former)
    third = background.start(device(tmp_path))
    try:
        assert cli.run(["join", post(room.first)["link"], "--state-dir", str(tmp_path)]) == 0
        until(lambda: as_guest(third, guest) == 200, "the guest's key arrives")
    finally:
        background.stop(tmp_path)
    assert mesh_key.load(tmp_path / f"mesh.key.{former.mesh_id()}") == former


@pytest.mark.parametrize("path", ["/join", "/admin/invite"])
@pytest.mark.parametrize("body", [b"\xff", b"[" * 1000, b'{"askOnly": true}', b'{"ttl_s": 0}'], ids=range(4))
def test_bad_bodies(room, path, body):
    assert httpx.post(room.first.url + path, content=body, trust_env=False).status_code == 400


@pytest.mark.browser
@pytest.mark.skipif(chromium() is None, reason="no Chromium on this machine")
def test_the_link_shows_the_line_in_a_browser(room):
    with Browser() as browser:
        page = browser.page(room.made["link"], width=380)
        page.until("document.getElementById('steps')?.hidden === false")
        assert page.text("#line") == room.made["line"]
        assert page.text("#bare") == fetching_python(room.made["line"])
        browser.page(room.made["link"] + "$(id)").until("document.getElementById('broken')?.hidden === false")


def test_the_terminal_shows_code_rights_and_end(room, capsys):
    assert cli.run(["invite", "--ask-only", "--ttl", "90m", "--url", room.first.url]) == 0
    assert re.search(r"█.*/#key=.*cannot join.*90 minutes", capsys.readouterr().out, re.DOTALL)
    for wrong in ("0", "-1h", "nan", "forever", "999d"):
        assert cli.run(["invite", "--ttl", wrong, "--url", room.first.url]) == 2
        assert "such as 15m" in one_line(capsys.readouterr().err)
