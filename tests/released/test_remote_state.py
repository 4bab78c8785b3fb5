"""The state of remote access survives an upgrade from the first release that stored it, and a rollback."""

import runpy

import pytest

from meshd.node.remote import choice
from meshd.node.remote.choice import RemoteChoice
from meshd.node.remote.router import RouterId
from meshd.vocabulary import Endpoint
from tests.released.checkout import SIXTH_RELEASE

PUBLIC = Endpoint("203.0.113.7", 8091)
NAMED = Endpoint("home.example", 9000)
ROUTER = RouterId("uuid:1", "", "192.168.1.1", PUBLIC.host)


@pytest.fixture
def released(code_of):
    """The globals of the released `choice` module."""
    return runpy.run_path(str(code_of(SIXTH_RELEASE) / "meshd/node/remote/choice.py"))


@pytest.mark.parametrize("address", [None, PUBLIC, NAMED])
def test_access_stays_on_after_an_upgrade(released, tmp_path, address):
    choice.save_excluded(tmp_path, [])  # This remains from `meshd remote off` before an earlier rollback.
    released["save"](tmp_path, released["RemoteChoice"](address))
    assert choice.load(tmp_path) == RemoteChoice(address)
    assert choice.load_excluded(tmp_path) is None


@pytest.mark.parametrize(
    "saved",
    [
        RemoteChoice(NAMED, local_host="192.168.1.2", last_reached=1),
        RemoteChoice(router=ROUTER, mapped=PUBLIC, name=NAMED.host),
        RemoteChoice(is_direct=True),
    ],
)
def test_access_stays_on_after_a_rollback(released, tmp_path, saved):
    choice.save(tmp_path, saved)
    assert released["load"](tmp_path).address == saved.address


def test_access_stays_off_after_a_rollback(released, tmp_path):
    choice.save_excluded(tmp_path, [])
    assert released["load"](tmp_path) is None
