"""A device whose disk is really full."""

import httpx
import pytest

from meshd.cli import run
from meshd.cli.shared import background
from meshd.models.storage.store import ModelStore
from tests.models.storage.leftovers import fill, small_disk
from tests.models.storage.stores import install
from tests.rooms import PATIENCE_S, until

pytestmark = pytest.mark.daemon


@pytest.fixture
def state(tmp_path, monkeypatch):
    with small_disk(tmp_path / "disk", 8) as disk:
        for name, value in {"STATE_DIR": disk, "HTTP": ":0", "MESH": ":0", "MDNS": "off", "URL": ""}.items():
            monkeypatch.setenv(f"MESHD_{name}", str(value))
        yield disk
        background.stop(disk)


def test_a_full_disk_can_be_cured(state, capsys):
    store = ModelStore.under(state)
    install(store, "first")
    install(store, "second", rope_theta=5.0)
    (store.partial("org/name") / "model.safetensors.part").write_bytes(bytes(5000))
    (download,) = store.downloads.all()
    fill(state)
    assert run(["rm", "first", "--room"]) == 0  # no node has ever run here
    background.stop(state)
    fill(state)
    with background.start(state).client() as node:
        until(lambda: len(node.get("/status")["warnings"]) >= 2, "the node has looked at its disk")
        assert run(["doctor", "--json"]) == 3
        findings = capsys.readouterr().out
        assert "is full" in findings
        assert f"meshd rm {download.id}" in findings
        assert node.post("/admin/search", {"hub": False})["downloads"] == [download.document()]
        address = f"{background.own_url(state)}/api/delete"
        answers = [httpx.request("DELETE", address, json={"model": download.id}, timeout=PATIENCE_S) for _ in range(2)]
        assert [answer.status_code for answer in answers] == [200, 404]
    fill(state)
    assert run(["rm", "second", "--room"]) == 0
    assert (store.names(), store.downloads.all()) == ([], [])
