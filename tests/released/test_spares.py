"""Nodes of the releases beside one of ours that has spares."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from meshd.client import RequestFailed
from tests.released.checkout import RELEASED, SECOND_RELEASE, THIRD_RELEASE, code_from, room_with
from tests.rooms import FLAGS, MODEL, PATIENCE_S, PROMPT, expected, noise, streamed, until

pytestmark = [pytest.mark.daemon, room_with(RELEASED, SECOND_RELEASE, THIRD_RELEASE)]

OLDER = {"first": (RELEASED, "0..8"), "second": (SECOND_RELEASE, "8..16"), "third": (THIRD_RELEASE, "16..24")}


def test_released_nodes_work_beside_a_spare_and_never_count_on_it(code_of, monkeypatch):
    code = {name: code_of(commit) for name, (commit, _) in OLDER.items()}
    monkeypatch.delenv("MESHD_SPARE_DISK_MB")

    with LocalRoom(MODEL, common=FLAGS) as room:
        room.add("entry", "--capacity-mb", "0")
        room.add("ours", "--layers", "24..30")
        for name, (_, layers) in OLDER.items():
            with code_from(code[name]):
                room.add(name, "--layers", layers)
        room.wait(timeout_s=PATIENCE_S)
        with room.client("entry") as client:
            until(lambda: all(map(first_hive(client).slowdowns.get, OLDER)), "ours has their layers as spares")
            assert first_hive(client).slowdowns["ours"] is None
            for name in OLDER:
                with room.client(name) as older:
                    assert [replicas for *_, replicas in first_hive(older).stages] == [1] * 4
                    assert streamed(older, max_tokens=8).tokens == expected(PROMPT, 8)

            seen = streamed(client, strike=lambda _: room.kill("second"), hops=(1,), after=5)
            assert seen.tokens == expected(PROMPT, 64)
            assert [hop["from_disk"] for hop in seen.final["route"]] == [False, True, False, False]
            for name in ("first", "third"):
                with room.client(name) as older, pytest.raises(RequestFailed) as failure:
                    older.post("/chain", {"prompt": PROMPT})
                assert (failure.value.http_status, failure.value.error["missing"]) == (503, [[8, 16]])

            with pytest.raises(RequestFailed) as failure:  # the spare's node dies too
                streamed(client, strike=lambda _: room.kill("ours"), hops=(1,), after=5)
            assert failure.value.error["code"] == "stage_unavailable"
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []
