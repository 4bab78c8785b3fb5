"""The file of the ranges that a node held last."""

import json

import pytest

from meshd.election.service import LastRange
from meshd.hosting.replica.last_range import RANGE_FILE, read_last_range, write_last_range
from meshd.vocabulary import LayerRange

FRONT, BACK = LastRange(LayerRange(0, 4)), LastRange(LayerRange(4, 9), loaded=False)


def test_a_released_nodes_file_opens_and_each_model_keeps_its_range(tmp_path):
    (tmp_path / RANGE_FILE).write_text('{"digest": "a", "layers": [0, 4]}')
    write_last_range(tmp_path, "b", FRONT)
    write_last_range(tmp_path, "b", BACK)
    assert [read_last_range(tmp_path, digest) for digest in "abc"] == [FRONT, BACK, None]
    assert json.loads((tmp_path / RANGE_FILE).read_text()).items() >= {"digest": "b", "layers": [4, 9]}.items()


@pytest.mark.parametrize("text", ["", "[]", '{"digest": "a"}', '{"digest": "a", "layers": [0, 4], "earlier": [3]}'])
def test_a_damaged_file_is_replaced(tmp_path, text):
    (tmp_path / RANGE_FILE).write_text(text)
    assert read_last_range(tmp_path, "a") is None
    write_last_range(tmp_path, "a", BACK)
    assert read_last_range(tmp_path, "a") == BACK
