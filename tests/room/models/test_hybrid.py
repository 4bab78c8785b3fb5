"""A room serves a model with recurrent layers: a second turn and a takeover both begin near the end of the text."""

import httpx
import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom
from tests.models.tiny_gguf import served_logits, tiny_gguf
from tests.rooms import PATIENCE_S, pulled, serving, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]


def test_neither_a_second_turn_nor_a_kill_computes_the_history_again(tmp_path):
    """The whole model runs on one node, and each half has a standby."""
    source = tiny_gguf(tmp_path / "tiny.gguf", "qwen35", layers=8)
    ids = np.random.default_rng(1).integers(3, 250, 600).tolist()
    with LocalRoom("tiny", store=pulled(source), common=["--threads", "1", "--capacity-mb", "200"]) as room:
        for name, layers in (("n1", "0..3"), ("n2", "3..8"), ("n3", "0..8")):
            room.add(name, "--layers", layers)
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        for name in room.nodes:
            serving(room, name, (0, 3, 2), (3, 8, 2))

        def kill_once_copied(_names):
            with room.client("n3") as whole:
                until(lambda: 0 < whole.get("/status")["copies_behind"] < 300, "the standbys have a snapshot")
            room.kill("n3")

        with room.client("n1") as client:
            client.post("/chain", {"tokens": ids[:590], "max_tokens": 4, "route": ["n3"]})
            how = {"prompt": None, "tokens": ids, "max_tokens": 1400, "route": ["n3"]}
            seen = streamed(client, **how, strike=kill_once_copied, hops=(0,), after=20)
    logits = served_logits(source, ids + seen.tokens[:-1], prompt=len(ids))
    assert seen.tokens == logits[len(ids) - 1 :].argmax(-1).tolist()
    assert seen.final["usage"]["prompt_tokens_details"]["cached_tokens"] == 576
    assert seen.final["recoveries"]
    assert all(lost["exact"] and lost["replayed_tokens"] < len(ids) for lost in seen.final["recoveries"])


@pytest.mark.soak
def test_a_resume_and_a_drain_take_the_recurrent_state_along(tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf", "qwen35")
    ids = np.random.default_rng(1).integers(3, 250, 300).tolist()
    with LocalRoom("tiny", store=pulled(source), common=["--threads", "1", "--capacity-mb", "200"]) as room:
        for name, layers in (("n1", "0..3"), ("n2", "3..6"), ("n3", "0..6")):
            room.add(name, "--layers", layers)
        room.add("entry", "--capacity-mb", "0")
        room.wait(nodes=4, replicas=2, timeout_s=PATIENCE_S)

        def drain(_names):
            httpx.post(f"{room.nodes['n2'].url}/admin/drain").raise_for_status()

        how = {"prompt": None, "tokens": ids, "max_tokens": 900, "route": ["n1", "n2"], "after": 150}
        with room.client("entry", "n1") as client:
            resumed = streamed(client, **how, strike=lambda _names: room.kill("entry"))
        with room.client("n1") as client:
            drained = streamed(client, **how, strike=drain)
    logits = served_logits(source, ids + resumed.tokens[:-1], prompt=len(ids))
    assert resumed.tokens == drained.tokens == logits[len(ids) - 1 :].argmax(-1).tolist()
    assert resumed.final["usage"]["prompt_tokens_details"]["cached_tokens"] == len(ids)
    assert [lost["replayed_tokens"] < len(ids) for lost in drained.final["recoveries"]] == [True]
