"""The state of a model, on a node and in the room."""

import msgspec
import pytest

from meshd.gossip.room_list.messages import REASON_CHARS, NodeReport
from meshd.status.model import (
    INSTALLING,
    NO_REASON,
    STOPPED,
    UNLOADING,
    HostFacts,
    ListedFacts,
    ModelState,
    Reason,
    ReasonCode,
    judge,
    judge_listed,
)
from meshd.vocabulary import LOAD_WAITING, LayerRange, Loading, Residence


def because(code):
    """A reason whose words would mislead whoever reads them."""
    return Reason(ReasonCode(code), "fetching has not worked yet")


def load(stage):
    return Loading(layers=LayerRange(0, 4), stage=stage, progress=0.5)


@pytest.mark.parametrize(
    ("facts", "state", "code", "is_settled"),
    [
        (HostFacts(draining=UNLOADING, serves=True), "draining", "unloading", False),
        (HostFacts(serves=True), "ready", "", True),
        (HostFacts(serves=True, loading=load("loading")), "ready", "", True),
        (HostFacts(serves=True, loading=load("proving")), "proving", "", False),
        (HostFacts(loading=load("fetching")), "loading", "", False),
        (HostFacts(loading=load(LOAD_WAITING)), "loading", "waiting", False),
        (HostFacts(failure="killed"), "failed", "engine_failed", False),
        (HostFacts(found=False), "observer", "no_model", False),
        (HostFacts(found=False, obstacle=because("given_up")), "observer", "given_up", True),
        (HostFacts(found=False, named=True), "starting", "searching", False),
        (HostFacts(found=False, named=True, obstacle=because("fetching")), "starting", "fetching", False),
        (HostFacts(found=False, named=True, obstacle=because("unavailable")), "failed", "unavailable", False),
        (HostFacts(), "observer", "electing", False),
        (HostFacts(expects_layers=True, residence=Residence(idle=True)), "starting", "", False),
        (HostFacts(obstacle=because("device_too_small")), "observer", "device_too_small", True),
        (HostFacts(pinned=True, obstacle=because("no_engine")), "starting", "no_engine", False),
        (HostFacts(pinned=True, obstacle=because("yielded")), "observer", "yielded", True),
        (HostFacts(planned=True), "starting", "", False),
        (HostFacts(planned=True, residence=Residence(idle=True), obstacle=because("idle")), "idle", "idle", True),
    ],
)
def test_on_a_node(facts, state, code, is_settled):
    status = judge(facts)
    assert (status.state, status.reason.code, status.is_settled) == (state, code, is_settled)


@pytest.mark.parametrize(
    ("facts", "state", "code"),
    [
        (ListedFacts(answers=True, troubles=[STOPPED], shortage="short"), "ready", ""),
        (ListedFacts(idle=True, arrives=True, shortage="short"), "idle", ""),
        (ListedFacts(idle=True, awaited=True), "loading", ""),
        (ListedFacts(arrives=True, troubles=[STOPPED]), "loading", ""),
        (ListedFacts(troubles=[INSTALLING, because("stopped")], shortage="short"), "idle", ""),
        (ListedFacts(hosted=False, shortage="short"), "idle", ""),
        (ListedFacts(troubles=[because("installing")], shortage="short"), "loading", "installing"),
        (ListedFacts(troubles=[because("excluded")], shortage="short"), "failed", "room_too_small"),
        (ListedFacts(), "loading", ""),
    ],
)
def test_in_the_room(facts, state, code):
    status = judge_listed(facts)
    assert (status.state, status.reason.code) == (state, code)


def test_a_state_of_a_later_version_is_kept():
    state = msgspec.convert("dozing", ModelState)
    assert (str(state), state.is_on_its_way, state in list(ModelState)) == ("dozing", False, False)
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(7, ModelState)


def test_a_report_carries_codes_beside_its_sentences():
    long = Reason(ReasonCode.ENGINE_FAILED, "x" * 1000)
    sent = NodeReport().with_reasons({"a": because("stopped"), "b": long, "c": NO_REASON})
    report = msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=NodeReport)
    assert report.trouble("a") == because("stopped")
    assert report.trouble("b") == Reason(long.code, "x" * REASON_CHARS)
    assert (report.trouble("c"), list(report.troubles)) == (NO_REASON, ["a", "b"])


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("the model was unloaded there, and returns with the next `meshd run`", "stopped"),
        ("it is installing the model's engine", "installing"),
        ("its disk is full", "other"),
    ],
)
def test_an_older_nodes_report_has_only_sentences(text, code):
    assert NodeReport(troubles={"a": text}).trouble("a") == Reason(ReasonCode(code), text)
