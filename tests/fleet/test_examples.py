"""The files in deploy/ that people copy."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import yaml

from meshd.config import Config, load
from meshd.fleet.lists.files import read_file
from meshd.fleet.settings import settings, text_of

DEPLOY = Path(__file__).resolve().parent.parent.parent / "deploy"
OPTIONS = {field.name for field in dataclasses.fields(Config)}


def test_every_line_of_the_settings_example_is_accepted(tmp_path: Path) -> None:
    text = (DEPLOY / "examples/meshd.toml").read_text()
    everything = re.sub(r"^# (?=\w+ = )", "", text, flags=re.MULTILINE)
    assert everything.count(" = ") > 10
    for content in (text, everything):
        path = tmp_path / "meshd.toml"
        path.write_text(content.replace("/etc/meshd/keys", str(path)))
        (tmp_path / "mesh.key").touch()  # addresses off loopback are refused without one
        assert load(["--config", str(path), "--state-dir", str(tmp_path)], {}).model == "smollm2-135m"


def test_the_fleet_example_is_accepted(tmp_path: Path) -> None:
    devices = read_file(DEPLOY / "examples/fleet.toml")
    assert len(devices) == 4
    for device in devices:  # by the device's meshd, too
        path = tmp_path / "meshd.toml"
        path.write_text(text_of(settings(device, model="m", flags=(), seeds=(), before="")))
        assert load(["--config", str(path), "--state-dir", str(tmp_path)], {}).model == "m"


def test_compose_sets_variables_that_exist() -> None:
    named = set(re.findall(r"\bMESHD_([A-Z_]+):", (DEPLOY / "compose.yaml").read_text()))
    assert {name.lower() for name in named} <= OPTIONS


def test_compose_builds_its_image_once_and_asks_no_registry_for_it() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    ways = [("build" in each, each.get("pull_policy")) for each in services if each["image"] == "meshd"]
    assert ways == [(True, "build"), *[(False, "never")] * 4]


def test_the_containers_log_has_the_time(tmp_path: Path) -> None:
    last_stage = (DEPLOY / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert load(["--state-dir", str(tmp_path)], dict(re.findall(r"\b(MESHD_\w+)=(\S+)", last_stage))).log_time
