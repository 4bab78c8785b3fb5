"""A room of a GPU with the first layers and a processor with all of them, both with the torch engine."""

import os

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.planning.capacity import measured_capacity_mb
from tests.rooms import PATIENCE_S, meshd, streamed, until

pytestmark = [pytest.mark.daemon, pytest.mark.torch]

IDS = list(range(10, 80))


@pytest.fixture(params=[pytest.param("fake", marks=pytest.mark.soak), pytest.param("real", marks=pytest.mark.gpu)])
def gpu(request, tmp_path, monkeypatch):
    """Its backend, and its free memory in MB."""
    if request.param == "real":
        found = request.getfixturevalue("torch_gpu")
        return found.backend, None if found.integrated else found.free_bytes >> 20
    from tests.inference import fake_gpu

    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(fake_gpu.plugin(tmp_path / "plugin")))
    return "fake", 2048


def test_every_route_is_right_and_the_processor_takes_over(tmp_path, gpu):
    import torch

    from tests.inference.stage.checkpoints import reference

    model = reference("llama", tmp_path / "tiny", eos_token_id=None)
    truth = model.generate(torch.tensor([IDS]), max_new_tokens=150, do_sample=False)[0, len(IDS) :].tolist()
    done = meshd("pull", str(tmp_path / "tiny"), "--state-dir", str(tmp_path))
    assert done.returncode == 0, done.stderr
    with LocalRoom("tiny", store=tmp_path / "models", common=["--threads", "1"]) as room:
        room.add("cpu", "--layers", "0..4", "--device", "cpu")
        room.add("gpu", "--layers", "0..3", "--device", "gpu")
        room.wait(nodes=2, timeout_s=2 * PATIENCE_S)
        with room.client("gpu") as client:
            status = client.get("/status")
        assert (status["device"], status["deterministic"]) == (gpu[0], True)
        with room.client("cpu") as client:
            until(lambda: [0, 3, 2] in client.get("/mesh/hive")["stages"], "the GPU has passed the qspec")
            peers = client.get("/mesh/peers")
            assert peers["peers"][0]["arith"] != peers["self"]["arith"]
            if gpu[1]:
                assert peers["peers"][0]["capacity_mb"] == pytest.approx(measured_capacity_mb(gpu[1]), rel=0.2)

            def ask(*route, **more):
                return client.post("/chain", {"tokens": IDS, "max_tokens": 12, "route": route, **more})["tokens"]

            assert ask("gpu", "cpu") == ask("cpu") == truth[:12]
            assert ask("gpu", "cpu", temperature=1, seed=3) == ask("cpu", temperature=1, seed=3) != truth[:12]
            how = {"prompt": None, "tokens": IDS, "max_tokens": len(truth), "route": ["gpu", "cpu"]}
            seen = streamed(client, **how, strike=lambda _names: room.kill("gpu"), after=5)
    assert seen.tokens == truth
    assert [(lost["to"], lost["exact"]) for lost in seen.final["recoveries"]] == [("cpu", False)]
