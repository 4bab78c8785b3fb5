"""The line by which a node says what it is ready for."""

from __future__ import annotations

import io

import pytest

from meshd.directory import Directory
from meshd.eventlog import EventLog
from meshd.models.hash_model import parse_hash_model
from meshd.node.status import Announcer
from meshd.status.model import NO_MODEL, ModelState, ModelStatus, Reason, ReasonCode
from meshd.vocabulary import Endpoint, LayerRange, NodeId

ME = NodeId("0" * 32)


@pytest.mark.parametrize(
    ("state", "layers", "line"),
    [
        (
            ModelStatus(ModelState.READY),
            LayerRange(0, 6),
            "ready me hash:12 0..6 http://h:1 mesh m:2 0 healthy peers\n",
        ),
        (
            ModelStatus(ModelState.OBSERVER, Reason(ReasonCode.DEVICE_TOO_SMALL, "too small for one layer of hash:12")),
            None,
            "ready me hash:12 no layers http://h:1 mesh m:2 0 healthy peers; too small for one layer of hash:12\n",
        ),
    ],
)
def test_a_node_without_layers_says_why(state: ModelStatus, layers: LayerRange | None, line: str) -> None:
    out = io.StringIO()
    announcer = Announcer(EventLog(ME, "me", out=out), lambda: (Endpoint("h", 1), Endpoint("m", 2)))
    for _ in range(2):  # told once
        announcer.ready(state, parse_hash_model("hash:12").spec, layers, Directory(ME), expects=True)
    assert out.getvalue() == line


@pytest.mark.parametrize("expects", [True, False])
def test_a_node_without_a_model_is_ready_only_if_it_has_nobody_to_wait_for(expects):
    out = io.StringIO()
    announcer = Announcer(EventLog(ME, "me", out=out), lambda: (Endpoint("h", 1), Endpoint("m", 2)))
    announcer.ready(ModelStatus(ModelState.OBSERVER, NO_MODEL), None, None, Directory(ME), expects=expects)
    assert bool(out.getvalue()) is not expects
