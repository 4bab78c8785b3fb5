"""``POST /admin/device``: orders for any device, over links of fakes."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.api.app import App
from meshd.api.http.guards import Access, ApiKey, Guards, KeyRefused, Right
from meshd.api.http.message import Request
from meshd.errors import BadFrame
from meshd.node.devices import DeviceOrder
from tests.api.admin.nodes import DEAD, TwoNodes
from tests.api.rig import client
from tests.fakes.chain import N1, N2


@pytest.fixture
def nodes(tmp_path):
    return TwoNodes(tmp_path)


def order(nodes, node, action, guards=None, headers=None):
    with client(nodes.rig, guards=guards) as http:
        return http.post("/admin/device", json={"node": node, "action": action}, headers=headers)


@pytest.mark.parametrize("action", ["drain", "resume", "restart"])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_the_named_device_alone_follows_an_order(nodes, name, action):
    assert order(nodes, name, action).json() == {"node": name, "blocked": False, "unreached": []}
    assert nodes.done == [f"{action} {name}"]


def test_a_removed_device_forgets_the_key_and_stops(nodes, tmp_path):
    assert order(nodes, N2, "remove").status_code == 200
    assert (nodes.done, nodes.controls[N2].removed) == (["stop n2"], True)
    assert [file.parent.name for file in tmp_path.glob("*/mesh.key")] == ["n1"]


def test_a_device_that_is_away_is_blocked_once_by_all_who_hear_of_it(nodes, tmp_path):
    (tmp_path / "n2" / "blocked").write_text(f"{'9' * 32} # stolen", "utf-16")
    for _ in range(2):
        assert order(nodes, "dead", "remove").json() == {
            "node": "dead",
            "blocked": True,
            "unreached": ["old", "older", "silent"],
        }
    assert (tmp_path / "n1" / "blocked").read_text() == f"{DEAD}\n"
    assert (tmp_path / "n2" / "blocked").read_text() == f"{'9' * 32} # stolen\n{DEAD}\n"


@pytest.mark.parametrize(
    ("node", "action", "status", "why"),
    [
        ("old", "drain", 409, "old runs an older meshd (0.2.0), which accepts no commands"),
        ("older", "remove", 409, "older runs an older meshd (0.1.0), which accepts no commands"),
        ("silent", "restart", 503, "silent does not answer"),
        ("dead", "drain", 503, "dead is offline"),
        ("", "drain", 404, "the room has no node"),
        ("n2", "upgrade", 400, "action must be one of drain, resume, restart, remove"),
    ],
)
def test_a_refusal_names_the_cause(nodes, node, action, status, why):
    refused = order(nodes, node, action)
    assert (refused.status_code, why in refused.text, nodes.done) == (status, True, [])


def test_only_an_admin_on_the_nodes_own_page_gives_orders(nodes):
    guards = Guards(Access((ApiKey.of("k" * 20, Right.INFER),), trust_loopback=False))
    assert order(nodes, "n2", "drain", guards, {"x-api-key": "k" * 20}).status_code == 403
    assert order(nodes, "n2", "drain", headers={"Origin": "http://localhost:1"}).status_code == 403
    asked = Request("POST", "/admin/device", client="127.0.0.1", user=None, body=b'{"node": "n2", "action": "remove"}')
    with pytest.raises(KeyRefused, match="cannot tell who calls"):
        trio.run(App(nodes.rig.node(), more_routes=nodes.rig.routes).plan(asked, None).answer, asked, Mock())
    assert nodes.done == []


@pytest.mark.parametrize("wrong", [DeviceOrder("leave", N1), DeviceOrder("block", N2)])
def test_an_order_for_another_node_is_refused(nodes, wrong):
    with pytest.raises(BadFrame):
        trio.run(nodes.controls[N2].serve, N1, wrong.message(), AsyncMock())
