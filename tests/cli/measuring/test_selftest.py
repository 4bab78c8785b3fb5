"""`meshd selftest`: its report, on the processor and beside a broken GPU. `make test-gpu` has more."""

import getpass
import json
import platform
from pathlib import Path

import pytest
import typer

from meshd.cli.measuring import selftest
from meshd.config import Config
from tests.quick_start import Newcomer


@pytest.mark.gguf
@pytest.mark.slow
def test_a_device_without_a_model_is_tried_and_left_as_it_was(tmp_path, monkeypatch, capsys):
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    from tests.fakes import gpu

    for name, value in gpu.variables(gpu.build(tmp_path), gpu.StandIn(fault="miscomputes"), gpu.StandIn()).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(selftest, "LIMIT_S", 3600.0)
    with pytest.raises(typer.Exit) as ended:
        selftest.selftest(state=tmp_path / "state", as_json=True)
    report = json.loads(capsys.readouterr().out)
    processor, broken, working = report["devices"]
    assert (ended.value.exit_code, report["ok"]) == (1, False)
    assert (processor["proven"], processor["exact"], processor["failure"]) == (True, True, "")
    assert min(processor["tokens_per_s"], processor["prompt_tokens_per_s"]) > 0
    assert (broken["name"], broken["failure"]) == ("Vulkan0", "its results are wrong")
    assert report["choice"].startswith("random-llama runs on Vulkan1, because Vulkan0")
    on_gpu, in_ram = (share["weights_mb"] for share in working["beside_memory"]["placement"])
    assert min(on_gpu, in_ram) > (on_gpu + in_ram) / 5
    assert min(working["beside_memory"]["tokens_per_s"], working["mb_per_s"], processor["mb_per_s"]) > 0
    assert not (tmp_path / "state").exists()
    text = "\n".join(selftest._lines(report))
    assert "FAILED   its results are wrong" in text
    assert "exact    yes" in text
    assert "with RAM" in text


@pytest.mark.slow
def test_a_model_that_is_not_stored_is_not_fetched(tmp_path):
    done = Newcomer(tmp_path, {}).types("selftest", "smollm2-360m")
    assert (done.returncode, done.stdout, "meshd pull" in done.stderr) == (1, "", True)


def test_the_report_names_no_folder_device_user_or_private_model(monkeypatch):
    monkeypatch.setattr(platform, "node", lambda: "annas-laptop")
    monkeypatch.setattr(getpass, "getuser", lambda: "anna")
    monkeypatch.setattr(Path, "home", lambda: Path("/home/anna"))
    said = r"diary-7b: /mnt/Anna's disk/a.gguf, ~/x/b.so and C:\Users\Anna Berg\c.dll; anna at annas-laptop (kitchen), 3 tokens/s"
    report = {"choice": said, "failure": "", "devices": [{"failure": said, "warnings": [said]}]}
    model = type("Stored", (), {"name": "diary-7b"})
    selftest._remove_names(report, Config(name="kitchen"), model)
    clean = "the model: a.gguf, b.so and c.dll; the user at this device (this device), 3 tokens/s"
    assert report == {"choice": clean, "failure": "", "devices": [{"failure": clean, "warnings": [clean]}]}
