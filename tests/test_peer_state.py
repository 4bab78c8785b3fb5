"""Outside gossip, a peer's membership state is read through named predicates."""

import ast

import pytest

from meshd.directory import Member
from meshd.vocabulary import Advert, NodeId, NodeStatus
from tests.source_tree import modules, nodes

DEFINE_PREDICATES = ("meshd.gossip", "meshd.directory", "meshd.status.documents")
ADVERT = Advert(NodeId("a" * 32), "n", 1, 0, ())
PREDICATES = ("is_available", "accepts_work", "counts_in_plans", "is_present", "is_here")


def test_only_gossip_and_the_predicates_name_a_state():
    found = [
        f"{name}:{node.lineno}"
        for name, path in modules()
        if not name.startswith(DEFINE_PREDICATES) and "NodeStatus" in path.read_text(encoding="utf-8")
        for node in nodes(path)
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "NodeStatus"
    ]
    assert not found


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, PREDICATES),
        ({"state": NodeStatus.SUSPECT}, ("accepts_work", "counts_in_plans", "is_present", "is_here")),
        ({"state": NodeStatus.DRAINING}, ("is_present", "is_here")),
        ({"incompatible": "speaks wire version 9"}, ("is_present", "is_here")),
        ({"state": NodeStatus.DEAD, "awaited": True}, ("counts_in_plans", "is_here")),
        ({"state": NodeStatus.DEAD}, ()),
        ({"state": NodeStatus.LEFT}, ()),
    ],
)
def test_what_each_state_allows(fields, expected):
    member = Member(ADVERT, **fields)
    assert tuple(name for name in PREDICATES if getattr(member, name)) == expected
