"""Replicates a session between stages with different layer ranges, through the real chunk format and store."""

from __future__ import annotations

from contextlib import ExitStack, closing
from itertools import pairwise

import numpy as np

from meshd.inference.engine import BeginCopy, Export, ExportSnapshot, StorePiece
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.kv.ledger import KvLedger
from meshd.inference.worker.kv.replication_store import ReplicationStore
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.gguf.architectures import stride_of
from meshd.vocabulary import MB, LayerRange

SESSION = "session"
PROMPT = 250
# The response crosses position 256, where every compressed cache completes a row.
IDS = np.random.default_rng(5).integers(3, 100, PROMPT + 12)


class Route:
    """One session on consecutive stages, each of which also stores what another route replicates to it."""

    def __init__(self, stages, ranges=None):
        ranges = ranges or [stage.layers for stage in stages]
        self.hops = [
            (stage, stage.state(layers), ReplicationStore(stage.layout, stage, KvLedger(256 * MB), stage.blocks))
            for stage, layers in zip(stages, ranges, strict=True)
        ]

    def step(self, start, rows, **more):
        for stage, state, _ in self.hops:
            item = Item(state, start, len(rows), len(rows), PROMPT, rows, **more)
            (rows,) = stage.step(state.layers, [item], logits=True)
        return rows

    def replicate(self, target, end):
        """Send ``target`` what it lacks before position ``end``, in chunks that split the rows of compressed caches."""
        for stage, state, own in self.hops:
            assert stage.layout, stage.copier.obstacle
            assert stage.reach(state, end) == end
            layers = state.layers
            for _, other, store in (hop for hop in target.hops if hop[1].layers.overlaps(layers)):
                part = LayerRange(max(layers.start, other.layers.start), min(layers.end, other.layers.end))
                for start, stop in pairwise([*range(store.begin(BeginCopy(SESSION, part)), end, 37), end]):
                    rows = {stop: stage.read_rows(state, part, start, stop)}
                    made = own.pieces.export(Export(SESSION, layers, part, start, stop, 64 * MB), end, rows.get)
                    store.store_untrusted(StorePiece(SESSION, part, start, made.piece))
                if any(size for _, size in stage.sizes(part)):
                    ask = ExportSnapshot(SESSION, layers, part, end, part.start, 256 * MB)
                    snapshots = dict(enumerate(stage.snapshots(state, end), layers.start))
                    made = own.pieces.export_snapshot(ask, end, snapshots.get)
                    store.store_untrusted(StorePiece(SESSION, part, end, made.piece))

    def pass_on(self, target, end):
        """Send ``target``, which has the same layer ranges, what was replicated to this route."""
        for (stage, state, own), (_, _, store) in zip(self.hops, target.hops, strict=True):
            part = state.layers
            have = store.begin(BeginCopy(SESSION, part))
            while have < end:
                made = own.export(Export(SESSION, part, part, have, end, 16 << 10, SESSION))
                have = store.store_untrusted(StorePiece(SESSION, part, have, made.piece))
            layer = part.start if any(size for _, size in stage.sizes(part)) else part.end
            while layer < part.end:
                made = own.export(ExportSnapshot(SESSION, part, part, end, layer, 0, SESSION))
                store.store_untrusted(StorePiece(SESSION, part, end, made.piece))
                layer = made.next_layer

    def restore(self, end):
        for stage, state, store in self.hops:
            stage.write_rows(state, store.get(SESSION).rows(state.layers, state.have, end), end)


def assert_replicates(folder, *, tolerance=0.0, **settings):
    """A session moves from a whole model to two shards and back, and continues with the undisturbed logits."""
    spec = read_manifest(folder).spec
    edges = spec.boundaries(stride_of(read_facts(folder).values))
    halves = [LayerRange(*ends) for ends in pairwise(sorted({0, edges[len(edges) // 2], spec.num_layers}))]
    with ExitStack() as stack:
        whole, *shards = (
            stack.enter_context(closing(LlamaStage(folder, layers, threads=1, kv_bytes=256 * MB, **settings)))
            for layers in (spec.whole, *halves)
        )

        def run(route, start, end):
            cuts = [start, *(at for at in range(start + 1, end) if at >= PROMPT or at % 64 == 0), end]
            return np.concatenate([route.step(at, IDS[at:to]) for at, to in pairwise(cuts)])

        def check(what, route, start, end):
            np.testing.assert_allclose(run(route, start, end), truth[start:end], rtol=0, atol=tolerance, err_msg=what)

        first = Route([whole])
        truth = run(first, 0, len(IDS))
        assert np.isfinite(truth).all()
        second = Route(shards)
        for checkpoint in (64, 192):
            first.replicate(second, checkpoint)
            second.restore(checkpoint)
        check("from a checkpoint in the prompt", second, 192, PROMPT + 3)
        second.step(PROMPT + 3, np.array([1, 2]), final=PROMPT + 3)
        third = Route([whole] * len(halves), halves)
        second.replicate(third, PROMPT + 3)
        third.restore(PROMPT + 3)
        check("from before draft tokens, on parts of a stage", third, PROMPT + 3, PROMPT + 7)
        for segment in whole.memory.segments:
            segment.kv.pool.renew(1)
        check("in a new context", third, PROMPT + 7, PROMPT + 8)
        standby, fourth = Route([whole]), Route([whole])
        third.replicate(standby, PROMPT + 8)
        standby.pass_on(fourth, PROMPT + 8)
        fourth.restore(PROMPT + 8)
        check("from the ends of two sessions, through a standby", fourth, PROMPT + 8, len(IDS))
        check("back at the first restored checkpoint", second, 64, 128)
