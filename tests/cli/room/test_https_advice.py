"""What ``key use``, ``doctor`` and ``dashboard`` say about HTTPS."""

import time
from functools import partial

import pytest

from meshd.api.app import App
from meshd.api.http.guards import Guards
from meshd.cli import run
from meshd.cli.room.doctor import probes
from meshd.config import Config
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing
from meshd.status.doctor.diagnosis import diagnose
from meshd.status.documents import PeersDocument
from meshd.status.reader import read
from tests.api.rig import Rig, served
from tests.fakes.https import ACCESS, GUEST, KEY, OTHER_KEY, https_service, served_by_https, write_pair
from tests.status.doctor.documents import peer, view

SECURE = peer("n1", [0, 30], http="https://10.0.0.1:8090")


def room_of(me, *others):
    return read(PeersDocument, {"self": me, "peers": list(others)})


def key_use(state, capsys, *words):
    mesh_key.save(state / "mesh.key", KeyRing((KEY, OTHER_KEY)))
    assert run(["key", "use", *words, "--state-dir", str(state)]) == 0
    return capsys.readouterr().err


def test_key_use_names_absent_members_but_no_blocked_one(tmp_path, monkeypatch, capsys):
    gone = peer("n3", None, state="dead"), peer("n4", None, state="left"), peer("n5", None, state="dead", blocked=True)
    monkeypatch.setattr("meshd.cli.shared.background.peers", lambda _state: room_of(peer("n2", None), SECURE, *gone))
    said = key_use(tmp_path, capsys)
    assert "absent now: n3, n4." in said
    assert f'remove the certificate "meshd room {KEY.mesh_id()}"' in said
    assert key_use(tmp_path, capsys, KEY.mesh_id()) == ""


@pytest.mark.parametrize("tls", ["auto", "off"])
def test_key_use_without_a_running_node_goes_by_the_settings(tmp_path, capsys, tls):
    (tmp_path / "meshd.toml").write_text(f'tls = "{tls}"')
    said = key_use(tmp_path, capsys)
    assert "cannot list the room's offline devices" in said
    assert ("phone" in said) is (tls == "auto")


def test_doctor_names_the_nodes_that_accept_keys_unencrypted():
    others = peer("n2", None), peer("n3", None, http="http://127.0.0.1:8090"), peer("n4", None, state="dead")
    assert [each.nodes for each in diagnose(view([SECURE, *others])) if each.code == "mixed_tls"] == [("n2",)]


@pytest.mark.parametrize("days_behind", [0, 400])
def test_doctor_finds_the_expired_certificate_of_a_peer(monkeypatch, days_behind):
    then = time.time() - days_behind * 86400
    monkeypatch.setattr(time, "time", lambda: then)
    with served_by_https(Rig()) as url:
        nodes = [peer(name, None, http=url, mesh=url.removeprefix("https://")) for name in ("n1", "n2")]
        found = diagnose(view(nodes, probes(room_of(*nodes))))
    assert [each.nodes for each in found if each.code == "expired_certificate"] == [("n2",)] * bool(days_behind)


def test_dashboard_prints_the_name_in_the_certificate(tmp_path, monkeypatch, capsys):
    chain, key = write_pair(tmp_path / "pair", "desk.example")
    https = https_service(Config(tls_cert=chain, tls_key=key))
    monkeypatch.setenv("MESHD_API_KEY", GUEST)
    app = partial(App, https=https)
    with served(Rig(routes=https.routes()), guards=Guards(ACCESS), app=app, tls=https.acceptor) as url:
        assert run(["dashboard", "--print", "--url", url.replace("http:", "https:")]) == 0
    assert capsys.readouterr().out == f"{url.replace('http://127.0.0.1', 'https://desk.example')}/#key={GUEST}\n"
