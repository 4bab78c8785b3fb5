"""The largest architectures in two and three stages, from llama.cpp's tiny models (`models/gguf/division.py`).

An indexer keeps the tokens with the best scores, so at a near tie a last bit decides which one a row attends to. With
`deepseek41`, that puts one row of 282 off the library's logits by 0.024, with either kind of kernels. The others are within
0.0003.
"""

from __future__ import annotations

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.models.download.pull import pull
from meshd.models.gguf.division import OWN_CACHES
from meshd.models.storage.store import ModelStore
from tests.inference.llama.exactness import assert_divided_exactly
from tests.models.library_ggufs import DIVIDED, library_ggufs
from tests.models.tiny_deepseek4 import tiny_deepseek4
from tests.models.tiny_gguf import whole_logits
from tests.room.models.steps import CHANGED, IDS
from tests.rooms import meshd, serving, streamed

pytestmark = [pytest.mark.gguf, pytest.mark.soak]

QUANTISED = "quantised"
ANSWER_TOKENS = 120


@pytest.fixture
def source(name, tmp_path):
    if name == QUANTISED:
        return tiny_deepseek4(tmp_path / "tiny.gguf")
    return library_ggufs(tmp_path, name, layers=6, changed=CHANGED)[name][-1]


@pytest.mark.parametrize("name", DIVIDED)
def test_its_stages_give_the_librarys_logits(source, tmp_path, name):
    """With caches of their own, attention sums in other groups than the library's (`cell_lists.py`)."""
    folder = pull(str(source), ModelStore.under(tmp_path), quantised=True).path
    assert_divided_exactly(source, folder, prompt=70, tolerance=1e-6 if name in OWN_CACHES else 0.0)
    kernels = choose_kernels("auto", gpu="").kernels
    assert_divided_exactly(source, folder, prompt=270, tolerance=1e-3, kernels=kernels)


@pytest.mark.daemon
@pytest.mark.parametrize("name", [*DIVIDED, QUANTISED])
def test_a_kill_changes_no_token_and_a_second_turn_reads_only_what_is_new(source, tmp_path, name):
    pulled = meshd("pull", str(source), "--state-dir", str(tmp_path))
    assert pulled.returncode == 0, pulled.stderr
    (model,) = ModelStore.under(tmp_path).models()
    _, first, *_, second, end = model.spec.boundaries(model.stride)
    ranges = {"n1": (0, first), "n2": (first, second), "n3": (second, end), "n4": (first, end)}
    with LocalRoom(model.name, store=tmp_path / "models", common=["--capacity-mb", "900", "--threads", "1"]) as room:
        for node, (start, stop) in ranges.items():
            room.add(node, "--layers", f"{start}..{stop}")
            room.store = None  # the others fetch their layers
        with room.client("n1") as client:
            for route in (["n1", "n2", "n3"], ["n1", "n4"]):
                room.start("n2")
                serving(room, "n1", (0, first, 1), (first, second, 2), (second, end, 2))
                for number in range(3):
                    assert_second_turn_goes_on(client, f"{number} of {len(route)}, with a choice of routes. " * 3)
                how = {"prompt": None, "tokens": IDS, "max_tokens": ANSWER_TOKENS, "route": route}
                calm = streamed(client, **how)
                struck = streamed(client, **how, hops=(1,), strike=lambda names: room.kill(*names), after=20)
                assert (struck.struck, struck.tokens) == ([route[1]], calm.tokens)
                assert {lost["exact"] for lost in struck.final["recoveries"]} == {True}
                assert_second_turn_goes_on(client, f"{len(route)} stages. " * 9)
            assert client.get("/status")["counters"]["probes_failed"] == 0
    if name != QUANTISED:
        logits = whole_logits(source, IDS + calm.tokens[:-1], prompt=len(IDS))[len(IDS) - 1 :]
        assert calm.tokens == logits.argmax(-1).tolist()


def assert_second_turn_goes_on(client, question):
    chat = {"messages": [{"role": "user", "content": question}], "max_tokens": 20, "temperature": 0}
    chat["logit_bias"] = {str(token): -100 for token in range(97, 128)}  # these would be read back as other tokens
    first = client.post("/v1/chat/completions", chat)
    chat["messages"] += [first["choices"][0]["message"], {"role": "user", "content": "And then?"}]
    second = client.post("/v1/chat/completions", chat)
    assert second["usage"]["prompt_tokens_details"]["cached_tokens"] >= first["usage"]["total_tokens"] - 1, (
        first,
        second,
    )
