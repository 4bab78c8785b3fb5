"""Which of two devices with one identity keeps it, and what every node shows of the two."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.directory import Directory, Member
from meshd.eventlog import EventLog
from meshd.links.identity.node_key import Identity, NodeKey
from meshd.node.clones import WARNING_DURATION_S, CloneWatch, keeps_identity_untrusted
from meshd.vocabulary import Advert, Endpoint, NodeId

KEY = NodeKey.generate()


@pytest.mark.parametrize(
    ("ages", "boots"), [((100.0, 3.0), (b"a", b"b")), ((2.5, 1.0), (b"a", b"b")), ((3.0, 3.2), (b"b", b"a"))]
)
def test_both_devices_judge_alike(ages: tuple[float, float], boots: tuple[bytes, bytes]) -> None:
    """The first one is the elder, or has the higher boot id where both started together."""
    first, second = (Identity(KEY, 1, boot) for boot in boots)
    assert keeps_identity_untrusted({"age_s": ages[0], "boot": boots[0]}, second, ages[1])
    assert not keeps_identity_untrusted({"age_s": ages[1], "boot": boots[1]}, first, ages[0])


@given(*[st.floats(0, 10)] * 4)
def test_however_late_their_hellos_come_never_both_give_way(one: float, two: float, there: float, back: float) -> None:
    first_yields = keeps_identity_untrusted({"age_s": two, "boot": b"b"}, Identity(KEY, 1, b"a"), one + back)
    second_yields = keeps_identity_untrusted({"age_s": one, "boot": b"a"}, Identity(KEY, 1, b"b"), two + there)
    assert not (first_yields and second_yields)


@pytest.mark.parametrize("hello", [{}, {"age_s": 1.0}, {"age_s": "old", "boot": b"a"}, {"boot": b"a"}])
def test_a_device_that_never_gives_way_keeps_it(hello: dict[str, object]) -> None:
    assert keeps_identity_untrusted(hello, Identity(KEY, 1, b"b"), 1e6)


def test_the_two_and_no_other_are_shown_for_some_minutes() -> None:
    one, two, three = (NodeId(str(i) * 32) for i in range(3))
    kept, renewed, other = (
        Member(Advert(node, f"n{i}", 1, 0, (Endpoint("10.0.0.1", i),))) for i, node in enumerate((one, two, three))
    )
    renewed = replace(renewed, advert=replace(renewed.advert, former=one))
    stale = replace(kept, advert=replace(kept.advert, addresses=renewed.advert.addresses))
    now = 1000.0
    log = EventLog(three, "n2", wall_clock=lambda: now)
    watch = CloneWatch(log, wall_clock=lambda: now)
    directory = Directory(three)
    for members in ([renewed, other], [stale, renewed, other], [kept, renewed, other], [kept, renewed, other]):
        directory = directory.replace(members)
        watch.check(directory)
    (event,) = log.recent
    assert (event["ev"], event["node"], event["name"], event["renewed"]) == ("conflict", one, "n0", "n1")
    assert event["addresses"] == ["10.0.0.1:0", "10.0.0.1:1"]
    (warning,) = watch.warnings
    assert all(address in warning for address in event["addresses"])
    now += WARNING_DURATION_S + 1
    assert watch.warnings == ()
