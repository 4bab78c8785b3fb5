from __future__ import annotations

import contextlib
import math

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.errors import BadFrame
from meshd.inference.engine import Choice, EngineHealth, Ran, Run, Sampling
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.messages import Loaded, WorkerConfig
from meshd.links.codec import convert_untrusted
from meshd.links.frame import FrameDecoder, encode, message_frames
from meshd.links.interface import Message
from meshd.vocabulary import LayerRange, SessionId

finite = st.floats(allow_nan=False, allow_infinity=False, width=32)
ids = st.integers(0, (1 << 31) - 1)
samplings = st.builds(
    Sampling,
    temperature=st.floats(0, 100),
    top_p=st.floats(0, 1),
    top_k=st.integers(0, 1 << 31),
    min_p=st.floats(0, 1),
    seed=st.integers(-(1 << 63), (1 << 64) - 1),
    presence_penalty=st.floats(-2, 2),
    frequency_penalty=st.floats(-2, 2),
    repetition_penalty=st.floats(0.1, 10),
    logprobs=st.none() | st.integers(0, 20),
)
choices = st.builds(
    Choice,
    position=st.integers(0, 1 << 24),
    token=ids,
    argmax=ids,
    logit=finite,
    logprob=st.none() | finite,
    top=st.lists(st.tuples(ids, finite), max_size=5).map(tuple),
)
layer_ranges = st.tuples(st.integers(0, 100), st.integers(1, 100)).map(lambda p: LayerRange(p[0], p[0] + p[1]))


@st.composite
def runs(draw: st.DrawFn) -> Run:
    n = draw(st.integers(1, 100))
    return Run(
        session=SessionId(draw(st.text("0123456789abcdef", min_size=32, max_size=32))),
        layers=draw(layer_ranges),
        start=draw(st.integers(0, 10000)),
        n=n,
        emit=draw(st.integers(0, n)),
        prompt_len=draw(st.integers(0, 10000)),
        rows=draw(st.binary(max_size=200)),
        reserve_tokens=draw(st.integers(0, 10000)),
        sampling=draw(st.none() | samplings),
        history=tuple(draw(st.lists(ids, max_size=20))),
    )


def over_the_wire(message: Message) -> Message:
    """The message as the other end sees it: heads become msgpack and back."""
    raw = b"".join(bytes(b) for frame in message_frames(1, message) for b in encode(frame))
    head, *data = FrameDecoder().feed_untrusted(raw)
    return Message(head.kind, head.head, b"".join(bytes(d.payload) for d in data))  # type: ignore[union-attr]  # HEAD, DATA...


@pytest.mark.slow
@settings(deadline=None)
@given(runs())
def test_run_survives_the_wire(run: Run) -> None:
    assert Run.read_untrusted(over_the_wire(run.message())) == run


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(choices, max_size=10), st.binary(max_size=100), st.floats(0, 1e6), st.integers(1, 64))
def test_ran_survives_the_wire(drawn: list[Choice], rows: bytes, ms: float, batch: int) -> None:
    ran = Ran(rows=b"" if drawn else rows, choices=tuple(drawn), compute_ms=ms, queue_ms=ms, batch=batch)
    assert Ran.read_untrusted(over_the_wire(ran.message())) == ran


def test_load_and_its_answer_survive_the_wire() -> None:
    config = WorkerConfig("/" + "very-long/" * 40, LayerRange(3, 9), dtype="bf16", private_budget_bytes=5)
    assert messages.WorkerConfig.read_untrusted(over_the_wire(config.message())) == config
    loaded = Loaded("bfloat16", "a1", True, 8, 9, 0.5, 1.5, 0, ("x" * 1000,))
    assert messages.Loaded.read_untrusted(over_the_wire(loaded.message())) == loaded


@pytest.mark.parametrize(
    "change",
    [
        {"n": -1},
        {"n": True},
        {"n": "3"},
        {"emit": 4},
        {"start": -1},
        {"layers": [3, 3]},
        {"layers": [0]},
        {"layers": "ab"},
        {"session": ""},
        {"session": "x" * 65},
        {"session": 5},
        {"history": 100},
        {"sampling": [math.nan]},
        {"sampling": {"temperature": math.nan}},
    ],
)
def test_a_run_that_is_none_is_refused(change: dict[str, object]) -> None:
    good = Run(SessionId("s"), LayerRange(0, 2), 0, 3, 1, 3, bytes(12)).message()
    with pytest.raises(BadFrame):
        Run.read_untrusted(Message("run", body=msgpack.packb({**msgpack.unpackb(good.body), **change})))


@given(st.lists(choices, max_size=3), st.binary(max_size=20), st.integers(0, 200))
def test_a_damaged_answer_raises_only_badframe(drawn, raw, at) -> None:
    body = Ran(choices=tuple(drawn)).message().body
    with contextlib.suppress(BadFrame):
        Ran.read_untrusted(Message(Ran.KIND, body=body[:at] + raw + body[at + len(raw) :]))


def test_health_of_a_worker_that_says_little() -> None:
    health = convert_untrusted({"tick": 3, "new": "?"}, EngineHealth)
    assert (health.tick, health.queue_depth, health.alive) == (3, 0, True)
    with pytest.raises(BadFrame):
        convert_untrusted({"busy_ms": -1}, EngineHealth)
