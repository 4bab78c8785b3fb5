"""Which devices took missing layers with them, and how an error says so."""

from dataclasses import replace

import pytest
from msgspec import UNSET

from meshd.chain.routing.offline_holders import describe_gone, explained, gone_holders, gone_report
from meshd.directory import Directory, Member
from meshd.errors import StageUnavailable
from meshd.vocabulary import Advert, Endpoint, LayerRange, NodeId, NodeStatus, Offer

GAP = [LayerRange(17, 32)]


def device(number, state=NodeStatus.DEAD, layers=(16, 32), digest="d1", **more):
    offers = (Offer("m", digest=digest, layers=layers and LayerRange(*layers)),)
    advert = Advert(NodeId(f"{number:032x}"), f"n{number}", 0, 0, (Endpoint(f"10.0.0.{number}", 8091),), offers=offers)
    return Member(advert, state, **more)


def room(*members):
    return Directory(NodeId("0" * 32)).replace(members)


@pytest.mark.parametrize(
    "member",
    [
        device(2, NodeStatus.ALIVE),
        device(2, NodeStatus.SUSPECT),
        device(2, beacon_only=True),
        device(2, layers=(0, 17)),
        device(2, layers=None),
        device(2, digest="d2"),
    ],
)
def test_only_a_gone_holder_of_the_missing_layers_is_named(member):
    assert gone_report(gone_holders(room(member), "d1", GAP)) is UNSET


@pytest.mark.parametrize(("source", "said"), [("10.0.0.2", "switch them on"), ("203.0.113.7", "public address")])
def test_devices_behind_a_silent_open_port_need_not_be_off(source, said):
    gateway = device(2, source=Endpoint(source, 8091))
    gateway = replace(gateway, advert=replace(gateway.advert, outside=Endpoint("203.0.113.7", 8091)))
    assert said in gone_report(gone_holders(room(gateway, device(3)), "d1", GAP)).remedy


def test_the_last_devices_to_go_are_named_and_the_others_counted():
    members = [device(1), device(2, last_heard_s=200.0), device(3, NodeStatus.LEFT, last_heard_s=42.2), device(4)]
    assert describe_gone(gone_holders(room(*members), "d1", GAP)).split("; ") == [
        "n3 (10.0.0.3) held layers 16..32 and has been gone for 42 s",
        "n2 (10.0.0.2) held layers 16..32 and has been gone for 3 min",
        "n1 (10.0.0.1) held layers 16..32 and is gone",
        "and 1 more",
    ]


def test_an_error_gains_the_name_and_the_remedy_and_keeps_all_else():
    plain = StageUnavailable(GAP)
    more = ". n2 held layers 16..32 and is gone: switch it on, or run `meshd restart` there"
    assert explained(plain, room(device(2)), "d1").json() == {**plain.json(), "message": plain.message + more}
    assert explained(plain, room(), "d1").message == f"{plain.message}. `meshd doctor` looks for the cause"


@pytest.mark.parametrize("cause", [{"pending": True}, {"progress": 0.4}, {"why": "upgrade n3"}])
def test_an_error_that_has_a_cause_stays(cause):
    error = StageUnavailable(GAP, **cause)
    assert explained(error, room(device(2)), "d1") is error
