"""The pure parts: transcripts, placement, and the checks of a piece."""

import contextlib
import hashlib
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.chain.replication.placement import standbys
from meshd.chain.steps import pack_ids
from meshd.chain.transcript import Transcript
from meshd.directory import Directory, Member
from meshd.errors import BadTensor
from meshd.inference.engine import BeginCopy, StorePiece
from meshd.inference.hash_engine.stage import HashStage
from meshd.inference.worker.kv.ledger import COPIES, KvLedger
from meshd.inference.worker.kv.replication_store import ReplicationStore
from meshd.models.hash_model import HashModel
from meshd.vocabulary import MB, Advert, LayerRange, Offer
from tests.chain.replication.faults import sealed
from tests.chain.room import node_id

LAYERS = LayerRange(0, 2)


@pytest.mark.parametrize(
    ("tenant", "prompt_len", "same", "shared"),
    [
        ("a", 150, 300, 300),
        ("a", 150, 170, 170),
        ("a", 150, 149, 128),
        ("a", 290, 300, 128),
        ("a", 100, 300, 64),
        ("b", 150, 300, 0),
    ],
)
def test_only_the_same_prompt_shares_an_answer(tenant, prompt_len, same, shared):
    held, wanted = (
        Transcript("a", 150, pack_ids([1] * 300)),
        Transcript(tenant, prompt_len, pack_ids([1] * same + [257] * 40)),
    )
    assert held.shared(wanted) == wanted.shared(held) == shared


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 9))))
def test_a_transcript_is_a_prefix_whatever_is_lost_or_repeated(parts):
    transcript = Transcript()
    for start, n in parts:
        transcript.extend(Transcript("a", 3, pack_ids(range(start, start + n)), start))
    assert transcript.ids == pack_ids(range(transcript.end))


def member(number, *, admitted=True, layout="l", arith="a", kv_tokens=0):
    offer = Offer(digest="d", layers=LAYERS, layout=layout, arith=arith, kv_tokens=kv_tokens)
    return Member(Advert(node_id(number), "n", 1, 0, (), offers=(offer,)), admitted=admitted)


def test_copies_spread_evenly_over_the_fit_replicas_and_stay():
    unfit = [member(5, admitted=None), member(6, layout=""), member(7, arith="b")]
    room = Directory(node_id(0)).replace([*map(member, range(5)), *unfit])

    def spread(current):
        return Counter(
            standbys(room, str(session), LAYERS, current=current, avoid=())[0].node_id for session in range(1000)
        )

    assert spread(()) == {node_id(number): pytest.approx(250, abs=50) for number in range(1, 5)}
    assert spread({node_id(2)}) == {node_id(2): 1000}


@pytest.mark.parametrize(("tokens", "standby"), [(1000, 1), (1001, 2)])
def test_a_chat_leaves_a_standby_that_is_too_small_to_resume_it(tokens, standby):
    room = Directory(node_id(0)).replace([member(0), member(1, kv_tokens=1000), member(2, kv_tokens=2000)])
    (chosen,) = standbys(room, "s", LAYERS, current={node_id(1)}, avoid=(), tokens=tokens)
    assert chosen.node_id == node_id(standby)


@given(st.integers(0, 70), st.binary(max_size=6), st.integers(0, 3))
def test_a_forged_piece_is_refused_or_has_the_right_sizes(at, junk, lost):
    store, body = (
        ReplicationStore("m", HashStage(HashModel(2).spec, LAYERS), KvLedger(MB)),
        sealed(["m", "s", [0, 2], [0, 1, [bytes(16)] * 2, bytes(16), []]])[32:],
    )
    body = body[:at] + junk + body[at + lost :]
    store.begin(BeginCopy("s", LAYERS))
    with contextlib.suppress(BadTensor):
        store.store_untrusted(StorePiece("s", LAYERS, 0, hashlib.sha256(body).digest() + body))
    copy = store.get("s")
    end = copy.reach(LAYERS, 0, 1000)
    assert all(len(plane) == 16 * rows.n for rows in copy.rows(LAYERS, 0, end) for plane in rows.planes)
    assert all(layer.end == layer.held.end == end for layer in copy.layers.values())


@pytest.mark.parametrize(
    ("space_bytes", "borrows", "kept"), [(MB, False, ["old", "new"]), (9000, False, ["new"]), (MB, True, ["new"])]
)
def test_a_next_turn_never_holds_two_copies_where_only_one_has_room(space_bytes, borrows, kept):
    most_bytes = []

    class Watched(KvLedger):
        def book(self, *account):
            super().book(*account)
            most_bytes.append(self.total(*COPIES))

    store = ReplicationStore("m", HashStage(HashModel(2).spec, LAYERS), Watched(space_bytes, borrows=borrows))
    store.begin(BeginCopy("old", LAYERS))
    store.store_untrusted(StorePiece("old", LAYERS, 0, sealed(["m", "old", [0, 2], [0, 180, [bytes(2880)] * 2]])))
    store.end("old", keep=True)
    assert store.begin(BeginCopy("new", LAYERS, 0, "old", 120)) == 120
    assert list(store.copies) == kept
    assert max(most_bytes) <= space_bytes
