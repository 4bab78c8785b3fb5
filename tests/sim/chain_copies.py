"""KV replication for the chain simulator: states move between the real workers at random moments, and some are damaged."""

import contextlib
from collections import Counter
from random import Random

import pytest

from meshd.errors import BadTensor, NeedRows
from meshd.inference.engine import BeginCopy, Export, Exported, ExportSnapshot, MarkCopy, StorePiece
from meshd.inference.worker.calls.messages import Positions
from tests.chain.replication.faults import DAMAGES, damaged
from tests.fakes.rehearsal import answer


class SimCopies:
    """``counts`` has the number of ``rejected`` pieces and of ``restored`` states."""

    def __init__(self, seed):
        self._rng = Random(seed)
        self.counts = Counter()

    def after_step(self, node, run, nodes):
        """Sometimes replicate the session of ``run`` to the nodes that have some of its layers."""
        hop = node.hops.hop(run.session, run.layers)
        if not (hop and hop.final) or self._rng.random() > 0.1:
            return
        peers = [peer for peer in nodes if peer is not node and peer.responsive and peer.layers.overlaps(hop.layers)]
        for peer in peers:
            with contextlib.suppress(NeedRows):
                self._replicate(node.worker, peer.worker, hop, hop.layers.within(peer.layers), run.prompt_len)

    def _replicate(self, source, standby, hop, part, prompt_len):
        have = Positions.read_untrusted(answer(standby, BeginCopy(hop.session, part))).have
        answer(standby, MarkCopy(hop.session, part, (), prompt_len, 128))
        position = hop.final
        for layer in range(part.start, part.end):
            ask = ExportSnapshot(hop.session, hop.layers, part, position, layer, 0)
            made = Exported.read_untrusted(answer(source, ask))
            position = made.end
            if not self._deliver(standby, hop.session, part, position, made.piece):
                return
        if have < position:
            made = Exported.read_untrusted(
                answer(source, Export(hop.session, hop.layers, part, have, position, 1 << 20))
            )
            self._deliver(standby, hop.session, part, have, made.piece)

    def _deliver(self, standby, session, part, start, piece):
        """Store a piece and return True, or damage it, see it rejected and return False."""
        if self._rng.random() > 0.1:
            answer(standby, StorePiece(session, part, start, piece))
            return True
        with pytest.raises(BadTensor):
            answer(standby, StorePiece(session, part, start, damaged(piece, self._rng.choice(DAMAGES), self._rng)))
        self.counts["rejected"] += 1
        return False
