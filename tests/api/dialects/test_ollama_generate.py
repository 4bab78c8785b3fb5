"""What ``/api/generate`` makes of a prompt. The expected values are those of the real Ollama (tests/devices/test_ollama.py)."""

import json

import pytest

from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.worker.tokenizer import TextModel
from tests.api.dialects.conversations import OLLAMA, asked, recording
from tests.api.dialects.entry import HI, saying
from tests.api.rig import client
from tests.inference.text.tokenizers_on_disk import byte_level

GENERATE = "/api/generate"
BASE = TemplateFacts(is_missing=True)
GAP = "<fim_prefix>def f():<fim_suffix>\n<fim_middle>"


@pytest.mark.parametrize(("template", "is_missing"), [(None, True), ("", True), ("{{ messages }}", False)])
def test_the_tokenizer_tells_a_base_model(tmp_path, template, is_missing):
    assert TextModel(byte_level(tmp_path / "m", template=template)).find_facts().is_missing == is_missing


@pytest.mark.parametrize("more", [{}, {"suffix": ""}, {"template": ""}, {"raw": False, "images": [], "context": []}])
def test_a_base_model_gets_the_bare_prompt_with_its_markers(more):
    text, rig = recording("\n    <think>pass ", facts=BASE)
    answer, prompt = asked(GENERATE, {"prompt": GAP, **more}, rig)
    assert (prompt, text.special) == (GAP, True)
    assert answer.json()["response"] == "\n    <think>pass "
    assert "x-mesh-ignored" not in answer.headers


def test_a_base_model_goes_on_from_its_context_and_has_no_place_for_a_system_prompt():
    first, _ = asked(GENERATE, {"prompt": "One, ", "system": "Count."}, recording("two, ", facts=BASE)[1])
    assert first.headers["x-mesh-ignored"] == "system"
    body = {"prompt": "three", "context": first.json()["context"]}
    assert asked(GENERATE, body, recording(facts=BASE)[1])[1] == "One, two, three"


def test_a_chat_with_a_base_model_keeps_its_roles():
    assert asked(OLLAMA, {"messages": HI}, recording(facts=BASE)[1])[1] == "user: hi\nassistant: "


@pytest.mark.parametrize("more", [{"parse_special": True}, {"metadata": {"user": "a"}}])
def test_a_parameter_of_a_chat_completion_does_not_take_a_base_models_roles(more):
    body = {"messages": [{"role": "system", "content": "S"}, *HI], **more}
    assert asked("/v1/chat/completions", body, recording(facts=BASE)[1])[1] == "system: S\nuser: hi\nassistant: "


def test_a_raw_prompt_with_a_template_is_refused():
    answer, prompt = asked(GENERATE, {"prompt": "hi", "raw": True, "template": "a {{ .Prompt }}"})
    assert (answer.status_code, prompt) == (400, None)
    assert "template" in answer.json()["error"]


@pytest.mark.parametrize(
    ("template", "more", "expected"),
    [
        ("{{ .Prompt }}", {"system": "S"}, "<s>hi"),
        ("{{.Prompt}}", {"raw": False}, "<s>hi"),
        ("x {{- .System -}} y {{ .Prompt }}{{ .Response }}end", {"system": "S"}, "xSy <s>hi"),
        ("{{ if .System }}{{ .System }}{{ else }}none {{ end }}{{/* why */}}{{ .Prompt }}", {}, "none <s>hi"),
        ("{{ .Prompt }}{{ if .Response }}r{{ .Response }}{{ end }}z", {}, "<s>hi"),
        ("{{ .Prompt }}{{ if .Response }}r{{ end }}z", {}, "<s>hiz"),
        (
            "<PRE>{{ .Prompt }}<SUF>{{ .Suffix }}{{ .Response }}<MID>",
            {"suffix": "{{ end }}"},
            "<PRE><s>hi<SUF>{{ end }}<MID>",
        ),
    ],
)
def test_a_template_places_the_texts(template, more, expected):
    text, rig = recording()
    assert asked(GENERATE, {"prompt": "<s>hi", "template": template, **more}, rig)[1] == expected
    assert text.special


@pytest.mark.parametrize(
    "template",
    ["{{ range .Messages }}{{ end }}", "{{ .Prompt", "{{ if .System }}", "{{ end }}", "{{ .Prompt }}" * 200, 5],
)
def test_a_template_that_cannot_be_followed_is_refused(template):
    answer, prompt = asked(GENERATE, {"prompt": "x" * 50_000, "template": template})
    assert (answer.status_code, prompt) == (400, None)
    assert answer.json()["error"].startswith("template")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("more", [{"raw": True}, {"suffix": "!"}, {"template": "{{ .Prompt }}"}])
def test_a_text_completion_has_the_logprobs_of_a_chat(more, stream):
    def logprobs(**fields):
        answer, _ = asked(GENERATE, {"prompt": "hi", "logprobs": True, "top_logprobs": 1, "stream": stream, **fields})
        return [each for line in answer.text.splitlines() for each in json.loads(line).get("logprobs", ())]

    assert [each["token"] for each in logprobs(**more)] == ["o", "k"]
    assert logprobs(**more) == logprobs()


def test_alternatives_without_logprobs_are_no_error():
    answer, _ = asked(GENERATE, {"prompt": "hi", "top_logprobs": 3})
    assert "logprobs" not in answer.raise_for_status().json()


def test_the_version_is_one_that_codex_accepts():
    with client(saying("ok")) as http:
        version = http.get("/api/version").json()["version"]
    assert tuple(map(int, version.split("."))) >= (0, 13, 4)
