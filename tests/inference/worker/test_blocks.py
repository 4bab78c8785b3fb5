"""The block store against a model in plain dictionaries: no block is leaked, freed twice, or seen by another owner."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from meshd.errors import Busy
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS, BlockPool, Heads
from meshd.inference.worker.kv.block_table import BlockTable
from meshd.inference.worker.kv.positions import PositionSet

# These are keys and values of different sizes, as in MiMo, and a latent cache with one head.
SHAPES = {0: (Heads(2, 96), Heads(2, 68)), 1: (Heads(1, 100),), 2: (Heads(3, 68), Heads(3, 68))}
LAYERS = frozenset(SHAPES)
RANGES = st.tuples(st.integers(0, 200), st.integers(0, 130)).map(lambda pair: (pair[0], sum(pair)))
OWNERS = st.tuples(st.sampled_from(["one key", "another key"]), st.integers(0, 2))


@given(st.lists(st.tuples(st.booleans(), RANGES)), RANGES)
def test_a_position_set_behaves_like_a_set(changes, asked):
    positions, model = PositionSet(), set()
    for adds, (start, end) in changes:
        positions = positions.including(start, end) if adds else positions.excluding(start, end)
        model = model | set(range(start, end)) if adds else model - set(range(start, end))
    edges = [edge for each in positions for edge in each]
    assert edges == sorted(set(edges))
    assert {at for each in positions for at in range(*each)} == model
    assert {at for each in positions.within(*asked) for at in range(*each)} == model & set(range(*asked))
    assert positions.covers(*asked) == (model >= set(range(*asked)))
    assert positions.overlaps(*asked) == bool(model & set(range(*asked)))


class Tables(RuleBasedStateMachine):
    """An owner is an API key and a number. As in the prefix cache, only owners with the same key adopt each other's blocks."""

    def __init__(self):
        super().__init__()
        self.pool = BlockPool(SHAPES)
        self.tables = {}
        self.models = {}  # Each owner's tokens are keyed by layer and position.
        self.random = Random(1)

    def of(self, owner):
        return self.tables.setdefault(owner, BlockTable(self.pool)), self.models.setdefault(owner, {})

    @rule(owner=OWNERS, positions=RANGES, layers=st.sets(st.sampled_from(sorted(LAYERS)), min_size=1))
    def write(self, owner, positions, layers):
        table, model = self.of(owner)
        planes = {}
        for layer in layers:
            tokens = {(layer, at): self.random.randbytes(self.pool.widths[layer]) for at in range(*positions)}
            planes[layer] = memoryview(b"".join(tokens.values()))
            model |= tokens
        expected_bytes = table.nbytes + table.growth_bytes(frozenset(layers), *positions)
        table.write(*positions, planes)
        assert table.nbytes == expected_bytes

    @rule(owner=OWNERS, source=st.integers(0, 2), positions=RANGES)
    def adopt(self, owner, source, positions):
        (table, model), (theirs, their_model) = self.of(owner), self.of((owner[0], source))
        taken = {key: token for key, token in their_model.items() if key[1] in range(*positions)}
        for key in [key for key in model if theirs.held.covers(key[1], key[1] + 1) and key[1] in range(*positions)]:
            del model[key]
        model |= taken
        table.adopt(theirs, LAYERS, *positions)

    @rule(owner=OWNERS, positions=RANGES)
    def remove(self, owner, positions):
        table, model = self.of(owner)
        table.remove(*positions)
        self.models[owner] = {key: token for key, token in model.items() if key[1] not in range(*positions)}

    @rule(owner=OWNERS)
    def drop(self, owner):
        self.tables.pop(owner, None)
        self.models.pop(owner, None)

    @invariant()
    def every_owner_reads_its_own_tokens(self):
        for owner, model in self.models.items():
            for layer in LAYERS:
                known = PositionSet()
                for at in sorted(at for own, at in model if own == layer):
                    known = known.including(at, at + 1)
                for start, end in known:
                    wanted = b"".join(model[layer, at] for at in range(start, end))
                    assert self.tables[owner].read(layer, start, end) == wanted

    @invariant()
    def exactly_the_needed_blocks_are_allocated(self):
        keys = {}
        for (key, _), table in self.tables.items():
            assert set(table.blocks) == {at // BLOCK_TOKENS for each in table.held for at in range(*each)}
            for block in table.blocks.values():
                assert keys.setdefault(block, key) == key
        assert len({block.number for block in keys}) == len(keys) == len(self.pool)


Tables.TestCase.settings = settings(max_examples=60, stateful_step_count=25)
TestTables = pytest.mark.slow(Tables.TestCase)


def test_a_pool_without_addresses_is_busy_until_a_block_is_freed():
    pool = BlockPool(SHAPES)
    pool.capacity = 2
    blocks = [pool.allocate(), pool.allocate()]
    with pytest.raises(Busy, match="no free block"):
        pool.allocate()
    del blocks[0]
    assert pool.allocate().number == 0


def test_a_block_that_cannot_be_committed_is_not_leaked(monkeypatch):
    def refuse(*_):
        raise OSError(12, "Cannot allocate memory")

    pool = BlockPool(SHAPES)
    monkeypatch.setattr("meshd.system.virtual_memory.Reservation.commit", refuse)
    with pytest.raises(Busy, match="Cannot allocate memory") as raised:
        pool.allocate()
    del raised
    assert not len(pool)
