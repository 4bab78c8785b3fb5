"""The export of a snapshot of recurrent state during a prefill."""

from unittest.mock import Mock

import pytest

from meshd.chain.replication.snapshots import export_in_prefill
from meshd.inference.engine import Export, Exported, ExportSnapshot
from meshd.memory_ledger import LEDGER, MemoryLedger
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.rooms import virtual

LAYERS = LayerRange(0, 7)


@pytest.mark.parametrize(("free_mb", "most_held"), [(1000, 6), (50, 1)])
@virtual
async def test_a_node_that_is_low_on_memory_holds_one_chunk_at_a_time(free_mb, most_held):
    LEDGER.set(ledger := MemoryLedger())
    ledger.measured(free_mb * MB)
    exported, sent, held = [], [], []

    async def export(ask):
        if isinstance(ask, Export):
            return Exported(64, b"rows")
        exported.append(ask.layer)
        return Exported(64, bytes([ask.layer]), later_layers=tuple(range(ask.layer + 1, LAYERS.end)))

    async def put(piece, _position):
        held.append(len(exported) - len(sent))
        sent.append(piece[0])

    first = ExportSnapshot("s", LAYERS, LAYERS, 64, 0, 8 * MB)
    await export_in_prefill(Mock(export=export), first, Export("s", LAYERS, LAYERS, 0, 64, MB), put)
    assert (sent, max(held)) == (list(range(LAYERS.end)), most_held)
