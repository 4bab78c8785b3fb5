"""What a request says comes before its model's preset."""

import httpx
import pytest

from meshd.api.fields import Fields
from meshd.api.parsing.parameters import CHAIN, OPENAI
from meshd.api.parsing.presets import read_with_preset, shown_by_ollama
from meshd.api.room.model_lookup import ModelLookup
from meshd.inference.text.text import TemplateFacts
from meshd.models.presets import Example, Parameters, Preset
from tests.api.dialects.entry import HI, saying
from tests.api.rig import served

PRESET = Preset(parameters=Parameters(temperature=0.25, seed=7, max_tokens=9, stop=["### User:", "\n"]))


@pytest.mark.parametrize("dialect", [OPENAI, CHAIN])
@pytest.mark.parametrize(
    ("given", "name", "value"),
    [
        ({}, "temperature", 0.25),
        ({}, "stop", ["### User:", "\n"]),
        ({"temperature": None}, "temperature", 0.25),
        ({"temperature": 0}, "temperature", 0),
        ({"temperature": 0}, "max_tokens", 9),
        ({"options": {"temperature": 0}}, "temperature", 0),
        ({"stop": []}, "stop", []),
        ({"stop_sequences": ["x"]}, "stop", ["x"]),
        ({"n_predict": 2}, "max_tokens", 2),
    ],
)
def test_a_parameter_of_the_request_wins_in_any_spelling(dialect, given, name, value):
    read, _ = read_with_preset(Fields(given), dialect, TemplateFacts(), PRESET)
    assert read.get(name) == value


@pytest.mark.parametrize(("given", "name"), [({"max_completion_tokens": 2}, "max_tokens"), ({"seed": -1}, "seed")])
def test_what_the_request_settles_otherwise_is_not_filled_in(given, name):
    read, _ = read_with_preset(Fields(given), OPENAI, TemplateFacts(), PRESET)
    assert not read.given(name)


@pytest.mark.parametrize(
    ("given", "parameters", "last_n"),
    [
        ({}, Parameters(repetition_penalty=1.1), 64),
        ({"options": {"repeat_penalty": 1.2}}, Parameters(repeat_last_n=256), 256),
        ({"options": {"repeat_last_n": 0}}, Parameters(repeat_last_n=256), 0),
    ],
)
def test_the_window_of_penalties_is_the_requests_then_the_presets_then_ollamas(given, parameters, last_n):
    read, _ = read_with_preset(Fields(given), OPENAI, TemplateFacts(), Preset(parameters=parameters))
    assert read.get("repeat_last_n") == last_n


def test_parameters_are_shown_as_ollama_does():
    lines = [line.split(maxsplit=1) for line in shown_by_ollama(PRESET)["parameters"].splitlines()]
    assert lines[2:] == [["num_predict", "9"], ["stop", '"### User:"'], ["stop", r'"\n"']]


OPENING = "system: Be brief.\nuser: Tide?\nassistant: High.\nuser: hi\nassistant: "


@pytest.mark.parametrize(
    ("path", "body", "prompt"),
    [
        ("/v1/chat/completions", {"messages": HI}, OPENING),
        ("/v1/messages", {"messages": HI, "max_tokens": 50}, OPENING),
        ("/v1/messages", {"messages": HI, "max_tokens": 50, "system": "Own."}, OPENING.replace("Be brief.", "Own.")),
        ("/v1/responses", {"input": "hi"}, OPENING),
        ("/api/chat", {"messages": HI}, OPENING),
        ("/api/generate", {"prompt": "hi"}, OPENING),
        ("/api/generate", {"prompt": "hi", "raw": True}, "hi"),
        ("/chain", {"messages": HI, "max_tokens": 50}, OPENING),
    ],
)
def test_a_preset_counts_in_every_dialect(path, body, prompt, monkeypatch):
    async def preset(*_):
        examples = (Example("user", "Tide?"), Example("assistant", "High."))
        return Preset("Be brief.", examples, Parameters(temperature=0.25, stop=["### User:"]))

    monkeypatch.setattr(ModelLookup, "preset", preset)
    rig = saying("Aye ### User: beyond")
    with served(rig) as url:
        answer = httpx.post(url + path, json={"model": "tiny", "stream": False, **body}, timeout=120)
    assert "Aye" in answer.text
    assert "beyond" not in answer.text
    assert (bytes(rig.chain.requests[0].prompt).decode(), rig.chain.requests[0].sampling.temperature) == (prompt, 0.25)
