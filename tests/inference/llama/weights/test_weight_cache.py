"""The cache of weights from the disk, with pieces that hold only their own names."""

from collections import Counter
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.weights.from_disk.cache import PREFETCH_CHUNKS, WeightCache, allot, buffer_bytes
from meshd.inference.llama_engine.weights.from_disk.tensors import stripes_of
from meshd.models.formats.checkpoint import TensorInfo
from meshd.vocabulary import MB

EXPERTS = 12


def stripe(number, *matrices):
    """Of one megabyte for each matrix. Its ``start`` is its number."""
    (only,) = stripes_of(TensorInfo(f"t{number}", "f", "U8", (*matrices, 1024, 1024), number, 0), *matrices)
    return only


DENSE = [stripe(number) for number in range(20)]
SPARSE = [stripe(number, EXPERTS) for number in (20, 21)]


class Disk:
    def __init__(self):
        self.reads = Counter()
        self.cache = WeightCache(self._load, MB)
        self.between_reads = list

    def _load(self, stripe, matrix, buffer):
        self.reads[stripe] += 1
        buffer[:2] = stripe.tensor.start, matrix

    def run(self, dense, experts=(), stop_after=None):
        self.cache.begin_pass(dense, SPARSE if experts else [])
        for each in dense[:stop_after]:
            assert self.cache.next_dense()[:2].tolist() == [each.tensor.start, 0]
            self.between_reads()
        if experts:
            self.cache.want_experts([[each] for each in SPARSE], experts)
        for each, expert in [(each, expert) for each in SPARSE for expert in experts][:stop_after]:
            assert self.cache.next_expert()[:2].tolist() == [each.tensor.start, expert]
            self.between_reads()

    def close(self):
        self.cache.close()


passes = st.tuples(
    st.sampled_from([DENSE, DENSE[:7], DENSE[5:], []]),
    st.lists(st.integers(0, EXPERTS - 1), unique=True),
    st.none() | st.integers(0, 10),
)


@settings(max_examples=40, deadline=None)
@given(st.lists(passes | st.integers(0, 48 * MB), max_size=12))
def test_every_piece_is_the_one_asked_for_whatever_is_resized_or_given_up(steps):
    with closing(Disk()) as disk:
        for step in steps:
            if isinstance(step, int):
                disk.cache.resize(step)
            else:
                disk.run(*step)


@settings(max_examples=40, deadline=None)
@given(st.lists(passes, min_size=1, max_size=4), st.lists(st.integers(0, 48 * MB), max_size=60))
def test_a_trim_within_a_pass_frees_the_cache_and_changes_no_piece(steps, limits):
    def trim():
        limit = limits.pop() if limits else 48 * MB
        disk.cache.trim(limit)
        assert disk.cache.cached_bytes <= limit

    with closing(Disk()) as disk:
        disk.cache.resize(48 * MB)
        disk.run(DENSE, range(EXPERTS))
        assert disk.cache.cached_bytes == 44 * MB
        disk.between_reads = trim
        for step in steps:
            disk.run(*step)


@given(st.integers(0, 48 * MB))
def test_the_room_is_used_and_not_exceeded_and_dense_weights_come_first(space_bytes):
    quotas = allot(DENSE, SPARSE, space_bytes)
    kept_bytes = sum(quota * buffer_bytes(each) for each, quota in quotas.items())
    assert min(space_bytes - MB, 44 * MB) <= kept_bytes <= space_bytes
    assert all(quotas[each] for each in DENSE) or not any(quotas[each] for each in SPARSE)


def test_what_fits_of_the_dense_weights_is_read_once():
    with closing(Disk()) as disk:
        disk.cache.resize(12 * MB)
        for _ in range(5):
            disk.run(DENSE)
    assert sum(count == 1 for count in disk.reads.values()) == 12
    assert disk.reads.total() <= 12 + 5 * 8 + PREFETCH_CHUNKS


def test_a_prompt_that_uses_all_experts_leaves_those_of_the_answer_in_memory():
    with closing(Disk()) as disk:
        disk.cache.resize(8 * MB)
        disk.run([], [3, 5, 7, 9])
        disk.run([], range(EXPERTS))
        disk.run([], [3, 5, 7, 9])
    assert disk.reads == dict.fromkeys(SPARSE, EXPERTS)
