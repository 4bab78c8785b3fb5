"""Wherever a prompt is cut, its pictures' rows are the same, and no joined tile is cut."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from meshd.chain.messages import Need
from meshd.chain.relay.hop import fill_pieces
from meshd.inference.images import PictureSpan, PromptImages, Tile, cut_after, cut_before, rotary_positions
from meshd.inference.worker.scheduler import Batcher
from meshd.vocabulary import LayerRange

END = 1600


@st.composite
def spans(draw):
    found, at = [], 0
    for gap, rows in draw(st.lists(st.tuples(st.integers(0, 90), st.integers(1, 300)), max_size=4)):
        found.append(PictureSpan(at + gap, rows, joined=True))
        at = found[-1].end
    return tuple(found)


def assert_whole(spans, edges):
    assert all(a < b for a, b in pairwise(edges))
    assert edges[-1] == END
    assert not [edge for edge in edges for span in spans if span.start < edge < span.end]


@given(spans(), st.integers(0, END - 1))
def test_fills_and_the_chunks_of_a_worker_keep_joined_tiles_whole(spans, have):
    start = cut_before(spans, have)
    assert start <= have <= cut_after(spans, have)
    pieces = fill_pieces(Need("0" * 32, 1, 1, LayerRange(0, 1), start, None, END), spans)
    assert_whole(spans, [start, *(first + n for first, n in pieces)])
    batcher, edges = Batcher(), [start]
    batcher.offer(1, "session", start=start, n=END - start, emit=0, spans=spans)
    while slices := batcher.take():
        edges += [start + each.first + each.n for each in slices]
    assert_whole(spans, edges)


@given(spans(), st.sets(st.integers(0, END)))
def test_the_steps_of_a_prompt_carry_each_row_once(spans, cuts):
    tiles = tuple(
        Tile(span.start, span.rows, b"".join(b"%4d" % at for at in range(span.start, span.end))) for span in spans
    )
    for start, end in pairwise(sorted({0, *cuts, END})):
        inside = (at for span in spans for at in range(max(start, span.start), min(end, span.end)))
        assert PromptImages(tiles).rows(start, end) == b"".join(b"%4d" % at for at in inside)


def test_a_grid_takes_as_much_time_as_its_longer_side():
    grid = (PictureSpan(1, 6, columns=3),)
    places = [(0, 0, 0), (1, 1, 1), (1, 1, 2), (1, 1, 3), (1, 2, 1), (1, 2, 2), (1, 2, 3), (4, 4, 4), (5, 5, 5)]
    assert all(list(rotary_positions(grid, start, 9 - start)) == places[start:] for start in range(9))
