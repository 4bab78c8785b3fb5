"""Response validation: which documents are accepted, and how a mismatch is reported."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from meshd.status.shapes import DOCUMENTS, FinalAnswer, event_misfit, misfit
from tests.api.rig import Rig, client
from tests.fakes.chain import FakeChain

STATUS = {"name": "n1", "state": "ready", "layers": [0, 15]}


@pytest.mark.parametrize("more", [{}, {"layers": None}, {"unknown": 1}, {"\ud800": 1}])
def test_null_layers_and_unknown_fields_are_accepted(more: dict[str, Any]) -> None:
    assert not misfit({**STATUS, **more}, DOCUMENTS["/status"])


@pytest.mark.parametrize("layers", [[15, 15], [-1, 15], [0, True], [0], [0, 1, 2], "0..15"])
def test_an_invalid_range_is_refused(layers: Any) -> None:
    assert "$.layers" in misfit({**STATUS, "layers": layers}, DOCUMENTS["/status"])


@pytest.mark.parametrize(
    ("event", "wrong"),
    [
        ({}, ""),
        ({"seed": None}, ""),
        (None, "got `null`"),
        ({"text": None}, "$.text"),
        ({"tokens": [1, "x"]}, "$.tokens[1]"),
        ({"error": {"message": "x"}}, "`code`"),
    ],
)
def test_event_fields_are_optional_but_typed(event: Any, wrong: str) -> None:
    assert wrong in event_misfit(event)
    assert bool(event_misfit(event)) is bool(wrong)


def test_whatever_a_node_says_fits() -> None:
    with client(Rig(FakeChain(tuple(b"yes")))) as http:
        for path, shape in DOCUMENTS.items():
            found = (http.post if path.startswith("/admin") else http.get)(path).json()
            assert not misfit(found, shape), path
        whole = http.post("/chain", json={"prompt": "x", "max_tokens": 3}).json()
    assert not event_misfit(whole)
    for key in FinalAnswer.__struct_fields__:
        half = copy.deepcopy(whole)
        del half[key]
        assert f"missing required field `{key}`" in event_misfit(half)
    whole["route"][0]["compute_ms"] = "fast"
    assert "$.route[0].compute_ms" in event_misfit(whole)
