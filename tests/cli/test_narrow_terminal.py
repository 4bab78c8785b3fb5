"""Tables and streamed text in a narrow terminal."""

import json
import sys
import textwrap

import pytest
from rich.text import Text

from meshd.cli import run
from meshd.cli.chat.wrapping import WordWrapper
from meshd.cli.shared.common import console
from meshd.directory import Directory
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, N2, FakeChain
from tests.fakes.text import EOS
from tests.status.commands import URL, node_with
from tests.status.golden_files import golden

PROSE = "Once upon a time, there was a lighthouse keeper who found a message in a bottle."
LONG_NAME = "someone/A-Very-Long-Fine-Tune-Of-Some-Model-24B-Instruct-GGUF:Q4_K_M"


@pytest.fixture
def shown(monkeypatch, capsys, tmp_path):
    """Return a function that runs a command at 80 columns, checks that nothing is truncated, and returns the output."""
    monkeypatch.setattr(console, "_width", 80)
    monkeypatch.setattr(console, "_height", 24)
    monkeypatch.setattr(console, "_force_terminal", True)

    def output(*words):
        assert run([*words, "--state-dir", str(tmp_path)]) == 0
        text = Text.from_ansi(capsys.readouterr().out).plain
        assert "\N{HORIZONTAL ELLIPSIS}" not in text
        return text

    return output


@pytest.mark.parametrize("command", ["ps", "list"])
@pytest.mark.parametrize(
    ("name", "label"), [("HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2-360m"), (LONG_NAME, LONG_NAME)]
)
def test_a_model_name_is_never_broken(shown, command, name, label):
    directory = Directory(N1).replace([member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30), model=name, digest="d2")])
    with served(Rig(directory=directory)) as url:
        assert any(line.split()[:1] == [label] for line in shown(command, "--url", url).splitlines())


def test_a_plan_fits(shown):
    text = shown("plan", "hash:80", "--nodes", "4000,4000,4000")
    assert "the first replica" in text
    assert max(map(len, text.splitlines())) <= 80


def test_a_benchmark_fits(shown):
    with served(Rig()) as url:
        assert "most used sequence of nodes" in shown("bench", "--url", url, "--concurrency", "2", "--requests", "1")


@pytest.mark.parametrize("command", ["ps", "list"])
def test_the_files_quantisation_is_shown_instead_of_the_dtype(shown, command):
    text = golden("one_device.json")
    (model,) = json.loads(text)["/status"]["models"]
    documents = json.loads(text.replace(f'"dtype": "{model["dtype"]}"', '"dtype": "Q8_0"'))
    tag = {"name": "m", "digest": model["digest"], "details": {"format": "gguf", "quantization_level": "Q4_K_M"}}
    with node_with(documents | {"/api/tags": {"models": [tag]}}):
        assert {"Q4_K_M", "Q8_0"} & set(shown(command, "--url", URL).split()) == {"Q4_K_M"}


@pytest.mark.parametrize("width", [12, 17, 20, 80])
def test_streamed_text_wraps_between_words(width):
    wrapper = WordWrapper(width)
    assert "".join(map(wrapper.push, PROSE)) + wrapper.flush() == textwrap.fill(PROSE, width)


@pytest.mark.parametrize("text", ["if x:\n    y\n\n\tz  \n", "x" * 100, "灯台" * 50])
def test_indentation_and_text_without_spaces_pass_through_at_once(text):
    assert WordWrapper(20).push(text) == text


@pytest.mark.parametrize(
    ("is_terminal", "flags", "expected"),
    [(True, [], textwrap.fill(PROSE, 20)), (True, ["--raw"], PROSE), (False, [], PROSE)],
)
def test_only_a_chat_response_in_a_terminal_is_wrapped(is_terminal, flags, expected, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    with served(Rig(chain=FakeChain((*PROSE.encode(), EOS)))) as url:
        assert run(["ask", "Hi", "--url", url, *flags]) == 0
    assert capsys.readouterr().out == expected + "\n"
