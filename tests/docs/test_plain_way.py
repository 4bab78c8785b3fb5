"""The README's manual setup, typed on two devices. Their settings replace multicast and the usual ports, and make them small."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import pytest

from meshd.cli.shared import background
from meshd.fleet import arguments
from tests.docs.pages import ROOT, blocks
from tests.quick_start import Newcomer
from tests.rooms import TORCH_PATIENCE_S, tried, until

README = ROOT / "README.md"
SECTION = README.read_text(encoding="utf-8").partition("## Manual setup")[2].partition("\n## ")[0]


def shortened(answer, shown):
    """Return the answer with only the fields that are shown."""
    if isinstance(shown, dict):
        return {key: shortened(answer[key], value) for key, value in shown.items()}
    if isinstance(shown, list):
        return [shortened(*pair) for pair in zip(answer, shown, strict=True)]
    return answer


def hive_of(device):
    return tried(lambda: background.find(device.state) and device.get("/mesh/hive")) or {}


@pytest.mark.daemon
@pytest.mark.model
@pytest.mark.torch
def test_two_devices_print_what_the_readme_shows(tmp_path, smollm2_store):
    def device(name, layers, *more):
        (tmp_path / name).mkdir()
        settings = f'name = "{name}"', f'layers = "{layers}"', "threads = 1", *more
        return Newcomer(tmp_path / name, {}, f"models_dir = '{smollm2_store}'", *settings)

    commands, questions, answers = (block.text.splitlines() for block in blocks(README) if block.text in SECTION)
    new_key, start = (shlex.split(line)[1:] for line in commands)
    first = device("n1", "0..15")
    second = device("n2", "15..30", f'join = ["{background.settings(first.state, []).mesh}"]')
    printed = shlex.split(first.types(*new_key).stdout)
    assert second.types(*printed[1:]).returncode == 0
    with ExitStack() as stack:
        for each in (first, second):
            variables = os.environ | {"MESHD_STATE_DIR": str(each.state)}
            process = stack.enter_context(subprocess.Popen([sys.executable, "-m", "meshd", *start], env=variables))
            stack.callback(process.terminate)
        until(lambda: hive_of(first).get("min_replicas"), "they hold all layers", TORCH_PATIENCE_S)
        for question, shown in zip(questions, map(json.loads, answers), strict=True):
            command = shlex.split(question.replace("http://127.0.0.1:8090", background.own_url(first.state)))
            assert shortened(json.loads(subprocess.check_output(command)), shown) == shown


def test_mass_equip_understands_its_line():
    options = arguments.parse(shlex.split(re.search(r"`mass-equip (.*?)`", SECTION)[1]))
    assert (options.command, options.model) == ("equip", "smollm2-135m")
