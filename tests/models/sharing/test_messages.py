"""What neighbours say to each other about models: whatever comes is read or refused."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import BadFrame
from meshd.links.interface import Message
from meshd.models.sharing.messages import FilePiece, FileRequest, ManifestRequest, PartsRequest, ShareOffer
from meshd.vocabulary import LayerRange

OFFER = ShareOffer(
    "org/m", "int8", (LayerRange(0, 3), LayerRange(5, 9)), {"config.json": 12, "qspec.safetensors": 99}, b"{}"
)
PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 63) - 1) | st.text(max_size=20) | st.binary(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)


def test_round_trips() -> None:
    assert ShareOffer.read_untrusted(OFFER.message()) == OFFER
    asked = PartsRequest("d" * 32, [("a" * 500, 0), ("b", 1 << 40)]).message()
    assert PartsRequest.read_untrusted(asked).parts == [("a" * 500, 0), ("b", 1 << 40)]
    assert PartsRequest.read_untrusted(asked).digest == "d" * 32
    assert FileRequest.read_untrusted(FileRequest("d", "config.json").message()).name == "config.json"
    assert FilePiece.read_untrusted(FilePiece(3, 70, b"xy").message()) == FilePiece(3, 70, b"xy")


@pytest.mark.parametrize("name", ["../config.json", "/etc/passwd", "pytorch_model.bin", "", None, 7, ["config.json"]])
def test_no_other_file_is_given_out(name: Any) -> None:
    with pytest.raises(BadFrame):
        FileRequest.read_untrusted(Message(FileRequest.KIND, {"digest": "d", "name": name}))


@pytest.mark.parametrize(
    "parts",
    [[], [["a"]], [["a", -1]], [["a", True]], [[1, 0]], [["a" * 600, 0]], {"a": 1}, [["a", 0]] * 129, [["a", 1 << 60]]],
)
def test_damaged_lists_of_tensors_are_refused(parts: Any) -> None:
    with pytest.raises(BadFrame):
        PartsRequest.read_untrusted(Message(PartsRequest.KIND, {"digest": "d"}, json.dumps(parts).encode()))


@pytest.mark.parametrize(
    "change",
    [
        {"name": "../x"},
        {"name": 3},
        {"held": [[3, 1]]},
        {"held": [[0, 1]] * 33},
        {"held": [[0, True]]},
        {"files": [["model.bin", 1]]},
        {"files": [["config.json", 1 << 40]]},
        {"files": [["config.json", -1]]},
        {"dtype": None},
    ],
)
def test_damaged_offers_are_refused(change: dict[str, Any]) -> None:
    message = OFFER.message()
    with pytest.raises(BadFrame):
        ShareOffer.read_untrusted(Message(message.kind, {**message.head, **change}, message.body))


@pytest.mark.slow
@given(
    st.sampled_from(["manifest", "piece", "models.manifest", "models.file", "models.part", "x"]),
    st.dictionaries(st.sampled_from(["name", "dtype", "held", "files", "rehearsal", "i", "at", "digest"]), PLAIN),
    st.binary(max_size=64),
)
def test_nothing_but_badframe_is_raised(kind: str, head: dict[str, Any], body: bytes) -> None:
    message = Message(kind, head, body)
    for read in (
        ShareOffer.read_untrusted,
        FilePiece.read_untrusted,
        PartsRequest.read_untrusted,
        FileRequest.read_untrusted,
        ManifestRequest.read_untrusted,
    ):
        try:
            read(message)
        except BadFrame:
            continue
