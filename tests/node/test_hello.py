import pytest

from meshd.errors import BadFrame, WrongPeer
from meshd.node.network import hello_untrusted
from meshd.vocabulary import WIRE, Endpoint

RELEASED = {"name": "n", "epoch": 1, "boot": bytes(8), "wire": 1, "version": "0.1.0", "mesh": [["::1", 7], ["a b", 7]]}


@pytest.mark.parametrize("wire", [1, WIRE, WIRE + 1])
def test_the_released_version_and_the_next_one_are_welcome(wire):
    assert hello_untrusted({**RELEASED, "wire": wire}).addresses() == [Endpoint("::1", 7)]


def test_a_version_further_away_is_refused_by_name_whatever_else_it_sends():
    with pytest.raises(WrongPeer, match="upgrade the older node"):
        hello_untrusted({"wire": WIRE + 2})


@pytest.mark.parametrize("name", ["boot", "wire", "mesh", "age_s"])
def test_a_damaged_field_is_refused(name):
    with pytest.raises(BadFrame):
        hello_untrusted({**RELEASED, name: "x"})
