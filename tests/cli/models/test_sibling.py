"""When ``meshd run`` fetches a model's small sibling."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshd.cli.models import sibling
from meshd.cli.pulling import pull
from meshd.errors import LocalError
from meshd.status.documents import PeersDocument, StatusDocument
from meshd.status.reader import read
from tests.status.doctor.documents import own, peer

LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct-GGUF:Q4_K_M"
SMALL = SimpleNamespace(name="HuggingFaceTB/SmolLM2-135M-Instruct:Q4_K_M", quantisation="Q4_K_M")


@pytest.fixture
def run_with(monkeypatch):
    """Returns the names that were fetched."""
    monkeypatch.setattr(sibling, "ENGINES", {"llama": SimpleNamespace(installed=True)})

    def run(devices, *, name=LARGE, stored=(), error=None, **settings):
        def fetch(wanted, _store, **_):
            if error:
                raise error
            fetched.append(wanted)

        fetched = []
        monkeypatch.setattr(pull, "fetch", fetch)
        me, *others = (peer(f"n{i}", [0, 30], model=name, device=device) for i, device in enumerate(devices))
        status = read(StatusDocument, own(**{"draft": "auto", "offline": False, **settings}))
        store = SimpleNamespace(names=lambda: [each.name for each in stored], find=lambda _name: stored[0])
        sibling.fetch_if_faster(name, read(PeersDocument, {"self": me, "peers": others}), status, store)
        return fetched

    return run


@pytest.mark.parametrize("devices", [("cpu", "cpu"), ("vulkan",)])
def test_the_sibling_is_fetched_for_several_devices_or_a_gpu(run_with, capsys, devices):
    assert run_with(devices) == ["smollm2-135m"]
    assert "fetching smollm2-135m" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "kernels", "fetched"),
    [
        (LARGE, "avx2", ["smollm2-135m"]),
        (LARGE, "library", []),
        ("Qwen/Qwen3-4B-GGUF:Q4_K_M", "avx2", []),
        ("Qwen/Qwen3-8B-GGUF:Q4_K_M", "neon", ["qwen3-0.6b"]),
        ("Qwen/Qwen3-30B-A3B-GGUF:Q4_K_M", "avx2", []),
        ("unsloth/Qwen3-Coder-Next-GGUF:MXFP4_MOE", "avx2", []),
    ],
)
def test_one_processor_fetches_it_where_guesses_and_rows_are_cheap(run_with, name, kernels, fetched):
    assert run_with(("cpu",), name=name, engine_info={"kernels": kernels}) == fetched


@pytest.mark.parametrize("how", [{"draft": "off"}, {"offline": True}, {"stored": [SMALL]}, {"name": "org/unknown"}])
def test_the_sibling_is_not_fetched_in_vain(run_with, capsys, how):
    assert run_with(("cpu", "cpu"), **how) == run_with(("cpu",)) == []
    assert not capsys.readouterr().err


@pytest.mark.parametrize(("error", "told"), [(LocalError("no hub"), "no hub"), (KeyboardInterrupt(), "skipped")])
def test_the_model_answers_without_it(run_with, capsys, error, told):
    assert run_with(("cpu", "cpu"), error=error) == []
    assert told in capsys.readouterr().err
