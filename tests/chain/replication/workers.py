"""Real workers that copy a session to each other."""

import itertools

import numpy as np
import pytest

from meshd.errors import NeedRows
from meshd.inference.engine import BeginCopy, Export, Exported, ExportSnapshot, Restore, StorePiece
from meshd.inference.prefix import prompt_prefix
from meshd.inference.worker.calls.messages import Positions, WorkerConfig
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS
from meshd.inference.worker.kv.ledger import KvLedger
from meshd.inference.worker.kv.replication import WorkerReplication
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.stage import Item, PooledStage
from meshd.links.codec import MAX_POSITION
from meshd.vocabulary import MB, LayerRange

PROMPT, COPIED, END = 70, 76, 80
IDS = np.random.default_rng(3).integers(3, 90, 3000)


class Worker:
    def __init__(self, stage, budget=256 * MB, file=None):
        assert stage.layout
        self.stage = stage
        self.ledger = KvLedger(budget, pool=stage if isinstance(stage, PooledStage) else None)
        if isinstance(stage, PooledStage):
            stage.before_growth = self.ledger.fit_stage
        self.sessions = Sessions(self.ledger, new=stage.state)
        self.copies = WorkerReplication(
            stage, self.sessions, WorkerConfig("", stage.layers, digest="digest"), file=file
        )

    def ask(self, request, shape=Positions):
        return shape.read_untrusted(self.copies.answer(request.message(), 0.0))

    def step(self, layers, start, rows, session="s", prompt=PROMPT):
        state = self.sessions.open(session, layers, start=start, n=len(rows), reserve_tokens=0, now=0.0).state
        self.ledger.settle()
        return self.stage.step(layers, [Item(state, start, len(rows), len(rows), prompt, rows)], logits=True)[0]

    def copy_to(self, other, layers, part, end, session="s"):
        at, sizes = other.ask(BeginCopy(session, part)).have, itertools.cycle([1, 20_000, MB])
        while at < end:
            piece = self.ask(Export(session, layers, part, at, end, next(sizes)), Exported).piece
            at = other.ask(StorePiece(session, part, at, piece)).have
        for piece in self.snapshot(layers, part, session) if self.stage.checkpoints else ():
            assert other.ask(StorePiece(session, part, at, piece)).have == at

    def snapshot(self, layers, part, session="s"):
        """One piece for each recurrent layer."""
        made = Exported(MAX_POSITION, b"", part.start)
        while made.next_layer < part.end:
            made = self.ask(ExportSnapshot(session, layers, part, made.end, made.next_layer, 1), Exported)
            yield made.piece

    def restore(self, layers, end, session="s", source="s", prompt=PROMPT, **more):
        return self.ask(Restore(session, layers, source, 0, end, prompt, 0, **more)).have


def chat(worker, seed, tokens):
    """Compute and cache a prompt, and return how many of its tokens were cached before."""
    layers = worker.stage.layers
    ids = np.random.default_rng(seed).integers(3, 90, tokens)
    prompt = prompt_prefix((), ids.astype("<i4").tobytes(), BLOCK_TOKENS)
    have, _ = worker.sessions.begin("chat", layers, prompt, most=tokens - BLOCK_TOKENS, tokens=tokens, now=0.0)
    worker.step(layers, have, ids[have:], "chat", prompt=tokens)
    worker.sessions.drop("chat")
    return have


def there_and_back(make, count, cut):
    """From a whole model to two stages, and from those to the whole."""
    whole, front, back = LayerRange(0, count), LayerRange(0, cut), LayerRange(cut, count)
    lane, first, second = (Worker(make(layers)) for layers in (whole, front, back))
    lane.step(whole, 0, IDS[:COPIED])
    first.step(front, 0, IDS[100:109], "company")
    for half, layers in ((first, front), (second, back)):
        lane.copy_to(half, whole, layers, COPIED)
        assert half.restore(layers, COPIED) == COPIED
    truth = lane.step(whole, COPIED, IDS[COPIED:END])
    np.testing.assert_array_equal(second.step(back, COPIED, first.step(front, COPIED, IDS[COPIED:END])), truth)
    with pytest.raises(NeedRows):
        first.stage.boundary(first.sessions.get("s", front).state, 0, END)

    sent = first.step(front, 0, IDS[:COPIED], "t")
    second.step(back, 0, sent, "t")
    for half, layers in ((first, front), (second, back)):
        half.copy_to(lane, layers, layers, COPIED, "t")
    assert lane.restore(whole, COPIED, "t", "t") == lane.restore(front, COPIED, "u", "t") == COPIED
    np.testing.assert_array_equal(lane.step(whole, COPIED, IDS[COPIED:END], "t"), truth)
    np.testing.assert_array_equal(lane.stage.boundary(lane.sessions.get("u", front).state, 0, COPIED), sent)
    later = 0 if lane.stage.packs else COPIED  # a recurrent state is known only from the copy's end on
    for session, end, more in (
        ("v", max(67, later), {}),
        ("w", max(73, later + 1), {"running": True}),
        ("x", max(73, later + 1), {"running": True, "move": True}),
    ):
        have = lane.restore(whole, end, session, "t", **more)
        assert have >= 64
        np.testing.assert_array_equal(lane.step(whole, have, IDS[have:END], session)[COPIED - END :], truth)
