"""``POST /admin/search``: what is found, and how many devices it needs."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from meshd.api.admin.model_search import needs
from meshd.hosting.replica import placement
from meshd.inference.engines import ENGINES
from meshd.planning.footprint import Estimate
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.system.device import Gpu
from meshd.vocabulary import MB
from tests.api.admin.nodes import searching
from tests.api.rig import Rig, client
from tests.cli.models.search_hub import hub as hub  # noqa: PLC0414 - a fixture


@pytest.mark.parametrize(
    ("size_mb", "expected"),
    [
        (800, (1, 0, 0)),
        (801, (2, 0, 0)),
        (1100, (2, 0, 0)),
        (1101, (3, 1, 1)),
        (2000, (4, 2, 900)),
        (None, (None,) * 3),
    ],
)
def test_a_model_takes_the_largest_devices_first(size_mb, expected):
    found = needs(Room.of_sizes([375, 1000], ElectionSettings()), size_mb and Estimate(size_mb * MB))
    assert tuple(found.values()) == (*expected, "memory" if expected[1] else None)


@pytest.mark.slow
def test_the_catalog_and_the_hub_are_searched(hub, tmp_path):
    with client(searching(Rig(), tmp_path)) as http:
        near = http.post("/admin/search", json={"words": "qwen", "hub": False}).json()
        assert hub.asked == []
        found = http.post("/admin/search", json={"words": "qwen"}, timeout=60).json()
    assert (found["room_mb"], found["warning"]) == (1600, "")
    assert found["models"][:-3] == near["models"] != []
    assert [(each["name"], each["devices"]) for each in found["models"][-3:]] == [
        ("org/qwen-small-GGUF:Q4_K_M", 1),
        ("org/qwen-large-GGUF:Q4_K_M", 73),
        ("org/qwen-bare", None),
    ]


def test_a_hub_that_was_not_searched_is_named(tmp_path):
    with client(searching(Rig(), tmp_path, "--offline")) as http:
        found = http.post("/admin/search", json={"words": "qwen"}).json()
        assert http.post("/admin/search", json={"words": "x" * 201}).status_code == 400
    assert found["models"]
    assert found["warning"] == "the hub was not searched: the setting `offline` forbids it"


def test_the_gpu_counts_before_the_first_model_and_not_twice_after_it(tmp_path, monkeypatch):
    listed = AsyncMock(return_value=[Gpu("CUDA0", "cuda", "", 24 << 30, integrated=False)])
    monkeypatch.setattr(placement, "listed_by", listed)
    monkeypatch.setitem(ENGINES, "llama", replace(ENGINES["llama"], packages=(), may_have_gpus=lambda: True))
    rig = searching(Rig(), tmp_path)
    serving = rig.directory
    idle = replace(serving.me, advert=replace(serving.me.advert, offers=()))
    rig.directory = replace(serving, members={**serving.members, serving.self_id: idle})
    with client(rig) as http:
        for _ in range(2):
            assert http.post("/admin/search").json()["room_mb"] > 16_000
        rig.directory = serving
        assert http.post("/admin/search").json()["room_mb"] == 1600
    listed.assert_awaited_once()
