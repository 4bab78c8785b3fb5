"""Tensor parallelism between two stages: whatever the partner does, the logits are those of the whole file."""

import contextlib
import socket
import threading
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import BadFrame, Busy, EngineFailed  # after the check for the extra
from meshd.inference.engine import BePartner, Borrow, Borrowed, PartnerPort
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.tensor_parallel import balance, leader, partner
from meshd.inference.llama_engine.tensor_parallel.channel import MatmulRequest, MatmulResult, SealedChannel
from meshd.inference.worker.calls.messages import EndBorrow, ReadBorrowed
from meshd.inference.worker.stage import Item
from meshd.links.codec import pack
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.chain import IDS, PROMPT
from tests.models.tiny_gguf import stored, tiny_gguf, whole_logits
from tests.rooms import until

pytestmark = pytest.mark.gguf

KEY, HOST = bytes(range(32)), "127.0.0.1"
WHOLE = LayerRange(0, 6)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """Neither a busy machine nor the size of a tiny model makes one side give the other up."""
    for name in ("ACCEPT_TIMEOUT_S", "_HANDSHAKE_TIMEOUT_S"):
        monkeypatch.setattr(partner, name, 1e3)
    for name in ("MAX_ROUND_TRIP_MS", "_CONNECT_S", "_GRACE_S"):
        monkeypatch.setattr(leader, name, 1e4 if name == "MAX_ROUND_TRIP_MS" else 30.0)
    monkeypatch.setattr(balance, "CREDITS", (1e9, 1e9))
    monkeypatch.setattr(balance, "_BASELINE_SAMPLES", 1)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return model_in(tmp_path_factory.mktemp("paired"))


def model_in(folder, architecture="llama", **more):
    source = tiny_gguf(folder / "tiny.gguf", architecture, **more)
    truth = whole_logits(source, IDS, prompt=PROMPT, repacked=more.get("kind") in ("Q4_0", "Q4_K_M"))
    return SimpleNamespace(folder=stored(source, folder / "m"), truth=truth)


@contextlib.contextmanager
def stages(model, theirs=WHOLE, **options):
    with (
        contextlib.closing(LlamaStage(model.folder, WHOLE, threads=1, kv_bytes=32 * MB, cuts=[4])) as ours,
        contextlib.closing(LlamaStage(model.folder, theirs, threads=2, kv_bytes=32 * MB, **options)) as other,
    ):
        yield ours, other


def be_partner(stage):
    return PartnerPort.read_untrusted(stage.pair(BePartner(HOST, KEY).message())).port


def pair(ours, other, port=None):
    ours.pair(Borrow(HOST, port or be_partner(other), KEY, other.layers).message())
    until(ours._products._leader._caught_up, "the first ping is answered")  # until then the leader computes alone


def state_of(stage):
    return Borrowed.read_untrusted(stage.pair(ReadBorrowed().message()))


def answers_right(stage, model):
    state, at = stage.state(WHOLE), 0
    for n in (PROMPT, 1, 1, 3, 1, 4):
        (got,) = stage.step(WHOLE, [Item(state, at, n, n, PROMPT, np.array(IDS[at : at + n]))], logits=True)
        np.testing.assert_array_equal(got, model.truth[at : at + n])
        at += n


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "kind"),
    [
        *(("llama", kind) for kind in ("Q8_0", "Q4_K_M", "Q4_0", "F16")),
        *((name, "Q8_0") for name in ("qwen3moe", "gpt-oss", "phi3", "gemma3", "cohere2", "qwen35")),
    ],
)
def test_a_pair_gives_the_bits_of_one(tmp_path, architecture, kind):
    """The partner has other layers, other cuts and more threads."""
    model = model_in(tmp_path, architecture, kind=kind, tied=architecture != "gpt-oss")
    with stages(model, LayerRange(2, 6), cuts=[3]) as (ours, other):
        pair(ours, other)
        answers_right(ours, model)
        state = state_of(ours)
        assert (state.fault, state.products >= 30) == ("", True)


def test_the_partners_results_are_really_used(model, monkeypatch):
    right = partner.Partner._part_untrusted

    def wrong_beyond_the_checked_stripe(*arguments):
        part = right(*arguments)
        part[:, leader.STRIPE :] = 0.0
        return part

    monkeypatch.setattr(partner.Partner, "_part_untrusted", wrong_beyond_the_checked_stripe)
    with stages(model) as (ours, other):
        pair(ours, other)
        with pytest.raises(AssertionError):
            answers_right(ours, model)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda parts: [bytes(len(part)) for part in parts],
        lambda parts: [part[:-4] for part in parts],
        lambda parts: [*parts, b""],
        lambda parts: [part[:-4] + np.float32("nan").tobytes() for part in parts],
        lambda _parts: "no list",
    ],
)
def test_a_partner_that_answers_wrongly_is_given_up(model, monkeypatch, spoil):
    right = partner.Partner._result_untrusted
    monkeypatch.setattr(partner.Partner, "_result_untrusted", lambda *given: MatmulResult(spoil(right(*given).parts)))
    with stages(model) as (ours, other):
        pair(ours, other)
        answers_right(ours, model)
        state = state_of(ours)
        assert (state.products, "differs" in state.fault) == (0, True)


def test_a_late_result_is_dropped_and_a_silent_partner_given_up(model, monkeypatch):
    right, awake, orders = partner.Partner._result_untrusted, threading.Event(), []

    def late(*given):
        orders.append(given)
        awake.wait()
        return right(*given)

    monkeypatch.setattr(partner.Partner, "_result_untrusted", late)
    with stages(model) as (ours, other), contextlib.ExitStack() as stack:
        stack.callback(awake.set)
        pair(ours, other)
        with monkeypatch.context() as impatient:
            impatient.setattr(leader, "_GRACE_S", 0.0)
            answers_right(ours, model)
        until(lambda: orders, "the order arrives")
        assert (len(orders), state_of(ours).products) == (1, 0)
        awake.set()
        until(lambda: answers_right(ours, model) or ours._products._leader.products, "the partner has caught up")
        awake.clear()
        monkeypatch.setattr(leader, "_GRACE_S", 0.0)
        monkeypatch.setattr(leader, "RESPONSE_TIMEOUT_S", 0.0)
        until(lambda: answers_right(ours, model) or "no answer" in state_of(ours).fault, "it is given up")


def test_a_partner_declines_while_it_computes_for_itself(model):
    with stages(model) as (ours, other):
        pair(ours, other)
        with other._products.lock:
            answers_right(ours, model)
        assert ours._products._leader.products == 0
        until(lambda: answers_right(ours, model) or ours._products._leader.products, "it is asked again")


def test_the_leader_goes_on_alone_when_the_partner_ends(model):
    with contextlib.closing(LlamaStage(model.folder, WHOLE, threads=1, kv_bytes=32 * MB)) as ours:
        with contextlib.closing(LlamaStage(model.folder, WHOLE, threads=1, kv_bytes=32 * MB)) as other:
            pair(ours, other)
        answers_right(ours, model)
        assert state_of(ours).fault
        ours.pair(EndBorrow().message())
        answers_right(ours, model)


@pytest.mark.slow
def test_a_pairing_survives_a_new_cut_on_both_sides(tmp_path):
    model = model_in(tmp_path)
    with stages(model) as (ours, other):
        pair(ours, other)
        for stage, layer in ((ours, 1), (other, 2)):
            stage.plan = replace(stage.plan, skips_layers=False)  # as with the largest models' caches
            stage._segments.entered = layer
            until(stage.rest, "the slice is cut")
        answers_right(ours, model)
        state = state_of(ours)
        assert (state.fault, state.products > 0) == ("", True)


def test_strangers_at_the_port_do_not_keep_the_leader_out(model):
    with stages(model) as (ours, other):
        port = be_partner(other)
        with socket.create_connection((HOST, port)) as browser:
            browser.sendall(b"GET / HTTP/1.1\r\n\r\n")
        with pytest.raises(EngineFailed):
            ours.pair(Borrow(HOST, port, bytes(32), WHOLE).message())
        pair(ours, other, port)
        with pytest.raises(EngineFailed, match="cannot be reached"):  # the port served one connection
            pair(ours, other, port)
        answers_right(ours, model)


def test_a_slow_link_is_refused(model, monkeypatch):
    monkeypatch.setattr(leader, "MAX_ROUND_TRIP_MS", 0.0)
    with stages(model) as (ours, other), pytest.raises(EngineFailed, match="a round trip takes"):
        pair(ours, other)


def test_too_many_leaders_are_refused(model):
    with stages(model) as (ours, other):
        ports = [be_partner(other) for _ in range(partner.MAX_LEADERS)]
        with pytest.raises(Busy):
            be_partner(other)
        for port in ports:  # the places that were given still serve
            pair(ours, other, port)
        answers_right(ours, model)


def test_any_order_is_computed_or_refused(model):
    parts = st.tuples(
        st.sampled_from(["blk.1.ffn_up.weight", "blk.9.ffn_up.weight", ""]), st.sampled_from([0, 7, 32, 256])
    )
    rows = st.sampled_from([0, 5, 512, 1024, 17 * 512]).map(bytes)
    with stages(model) as (ours, other):
        pair(ours, other)

        @given(st.binary(max_size=40) | st.builds(MatmulRequest, st.lists(parts, max_size=3), rows).map(pack))
        def check(message):
            with contextlib.suppress(BadFrame):
                assert other._products._partner._result_untrusted(message).parts

        check()


def test_a_message_cannot_be_replayed_or_reflected():
    with (
        socket.create_server((HOST, 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):
        ours, theirs = (SealedChannel(end, KEY, leads=end is near, send_s=5) for end in (near, far))
        ours.send(b"rows")
        sealed = far.recv(24, socket.MSG_WAITALL)
        assert b"rows" not in sealed
        near.sendall(sealed * 2)
        far.sendall(sealed)
        assert theirs.receive_untrusted(5) == b"rows"
        for end in (ours, theirs):
            with pytest.raises(BadFrame):
                end.receive_untrusted(5)
