"""A room replicates DeepSeek V4's KV cache, which has compressed rows, an indexer and a sliding window."""

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from benchmarks.rigs.long_chat import random_prompt, wait_for_spares
from meshd.cli.local_room import LocalRoom
from tests.models.real_shapes import write_narrow
from tests.room.models.steps import FLAGS
from tests.rooms import PATIENCE_S, pulled, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]


def test_a_spare_continues_from_the_replicated_cache_with_the_same_tokens(tmp_path):
    source = write_narrow("deepseek-v4-flash", tmp_path / "narrow.gguf", layers=4, top_k=64)
    prompt = random_prompt(600)
    request = {"prompt": None, "tokens": prompt, "max_tokens": 300, "drafts": False}
    with LocalRoom("narrow", store=pulled(source), common=[*FLAGS, "--spare-disk-mb", "100"]) as room:
        room.add("first", "--layers", "0..2")
        room.add("last", "--layers", "2..4")
        room.wait(timeout_s=PATIENCE_S)
        wait_for_spares(room)

        def kill_once_replicated(_names):
            with room.client("last") as last:
                until(lambda: 0 < last.get("/status")["copies_behind"] < 300, "the spare has a snapshot")
            room.kill("last")

        with room.client("first") as client:
            undisturbed = streamed(client, **request)
            seen = streamed(client, **request, strike=kill_once_replicated, hops=(1,), after=20)
    assert seen.tokens == undisturbed.tokens
    recovery = seen.final["recoveries"][-1]
    assert recovery["from_disk"]
    assert recovery["exact"]
    assert recovery["replayed_tokens"] < len(prompt)
