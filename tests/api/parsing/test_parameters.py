"""What parameters of other servers mean here, as a client sees it: the request that the chain gets, and ``X-Mesh-Ignored``."""

from __future__ import annotations

from typing import Any

import pytest

from meshd.inference.text.text import TemplateFacts
from tests.api.every_route import ROUTES, question, text_of
from tests.api.rig import SPEC, Rig, client
from tests.fakes.chain import FakeChain
from tests.fakes.text import ByteText

HI = [{"role": "user", "content": "hi"}]
PATHS = ["/chain", "/v1/chat/completions"]


def sent(path: str, body: dict[str, Any], text: ByteText | None = None) -> tuple[Any, list[str]]:
    """The request that reached the chain, and what the answer says was ignored."""
    rig = Rig(FakeChain(tuple(b"ok")), text or ByteText())
    with client(rig) as http:
        answer = http.post(path, json={"messages": HI, **body})
    assert answer.status_code == 200, answer.text
    named = answer.headers.get("x-mesh-ignored")
    return rig.chain.requests[0], named.split(", ") if named else []


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"repeat_penalty": 1.3}, {"repetition_penalty": 1.3}),
        ({"top_k": -1}, {"top_k": 0}),
        ({"options": {"repeat_penalty": 1.2, "temperature": 0.3, "top_k": 5}}, {"repetition_penalty": 1.2, "top_k": 5}),
        ({"options": {"temperature": 0.3}}, {"temperature": 0.3}),
        ({"temperature": 0.5, "options": {"temperature": 0.5}}, {"temperature": 0.5}),
    ],
)
def test_another_spelling_means_the_same(path: str, body: dict[str, Any], expected: dict[str, Any]) -> None:
    request, ignored = sent(path, body)
    assert {name: getattr(request.sampling, name) for name in expected} == expected
    assert ignored == []


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("name", ["n_predict", "num_predict", "max_completion_tokens", "max_new_tokens"])
def test_other_spellings_of_the_longest_answer(path: str, name: str) -> None:
    request, ignored = sent(path, {name: 7})
    assert (request.max_tokens, ignored) == (7, [])


@pytest.mark.parametrize(
    "body", [{"stop_sequences": ["k"]}, {"stop": [], "stopping_strings": ["k"]}, {"stop": "k", "stop_sequences": ["x"]}]
)
def test_every_spelling_of_stop_strings_stops(body: dict[str, Any]) -> None:
    with client(Rig(FakeChain(tuple(b"ok")))) as http:
        answer = http.post("/v1/completions", json={"prompt": "hi", **body})
    assert (answer.json()["choices"][0]["text"], answer.headers.get("x-mesh-ignored")) == ("o", None)


@pytest.mark.parametrize("path", ["/api/chat", "/v1/messages", "/v1/responses"])
def test_other_dialects_name_what_they_do_not_know(path: str) -> None:
    asked = {"input": "hi"} if path == "/v1/responses" else {"messages": HI}
    asked |= {"max_tokens": 2} if path == "/v1/messages" else {}
    with client(Rig(FakeChain(tuple(b"ok")))) as http:
        answer = http.post(path, json={**asked, "metadata": {"user_id": "me"}, "heat": 1})
    assert answer.headers["x-mesh-ignored"] == "heat"


def test_no_limit_is_the_rest_of_the_context() -> None:
    request, ignored = sent("/chain", {"n_predict": -1})
    assert (request.max_tokens, ignored) == (SPEC.context - len(request.prompt), [])


@pytest.mark.parametrize("seed", [{"seed": -1}, {"seed": 2**32 - 1}, {"options": {"seed": 2**32 - 1}}])
def test_llama_cpps_default_seed_is_random_except_on_chain(seed) -> None:
    rig = Rig(FakeChain(tuple(b"ok")))
    with client(rig) as http:
        for path in ("/v1/chat/completions", "/v1/chat/completions", "/chain", "/chain"):
            assert http.post(path, json={"messages": HI, **seed}).status_code == 200
    one, two, three, four = (request.sampling.seed for request in rig.chain.requests)
    assert one != two
    assert three == four


@pytest.mark.parametrize("path", ROUTES)
def test_values_with_a_plain_meaning_are_taken(path: str) -> None:
    odd = [
        ("top_k", 40.0, 40),
        ("top_k", -5, 0),
        ("top_k", 2**31 - 1, 1_000_000),
        ("temperature", -1, 0),
        ("top_p", 1.5, 1),
        ("min_p", -0.1, 0),
        ("presence_penalty", 2.5, 2.5),
        ("seed", 7.0, 7),
        ("seed", 2**63 + 7, 7),
    ]
    texts = [
        ("stop", "", "ok"),
        ("stop", ["", "k"], "o"),
        ("stop", [*map(str, range(300)), "x" * 300, "k"], "o"),
        ("max_tokens", 1.0, "o"),
        ("max_tokens", 2**31 - 1, "ok"),
    ]
    rig = Rig(FakeChain((*b"ok", *SPEC.eos_ids)))
    with client(rig) as http:
        for name, given, meant in odd:
            answer = http.post(path, json=question(path, **{name: given})).raise_for_status()
            assert getattr(rig.chain.requests[-1].sampling, name) == meant
            assert "x-mesh-ignored" not in answer.headers
        for name, value, text in texts:
            assert text_of(http.post(path, json=question(path, **{name: value})).raise_for_status().json()) == text


@pytest.mark.parametrize("path", ROUTES)
def test_penalties_have_the_window_of_the_server_whose_spelling_is_used(path: str) -> None:
    windows = [
        ({"repeat_penalty": 1.2}, 64),
        ({"presence_penalty": 1}, 64 if path.startswith("/api/") else 0),
        ({"presence_penalty": 1, "repeat_last_n": 8}, 8),
        ({"repeat_penalty": 1.2, "repeat_last_n": -1}, 0),
        ({"repeat_penalty": 1.2, "frequency_penalty": 1, "repeat_last_n": 0}, None),
    ]
    rig = Rig(FakeChain(tuple(b"ok")))
    with client(rig) as http:
        for settings, window in windows:
            assert "x-mesh-ignored" not in http.post(path, json=question(path, **settings)).raise_for_status().headers
            sampling = rig.chain.requests[-1].sampling
            assert (sampling.penalty_window if sampling.needs_history else None) == window


def test_biases_may_be_pairs_and_false_bans_a_token() -> None:
    request, _ = sent("/v1/chat/completions", {"logit_bias": [[5, 1.5], [6, False], [7, -1e9]]})
    assert request.constraint.bias == ((5, 1.5), (6, -100), (7, -100))


IGNORED: list[tuple[dict[str, Any], list[str]]] = [
    ({"dynatemp_range": 0.5}, ["dynatemp_range"]),
    ({"top_n_sigma": 1.0, "samplers": ["top_k"]}, ["top_n_sigma", "samplers"]),
    ({"repeat_penalty": "much"}, ["repeat_penalty"]),
    ({"repeat_penalty": 1e9}, ["repeat_penalty"]),
    ({"repetition_penalty": 1.1, "repeat_penalty": 1.2}, ["repeat_penalty"]),
    ({"n_predict": 0}, ["n_predict"]),
    ({"options": {"mirostat": 2, "temperature": "hot"}}, ["options.temperature", "options.mirostat"]),
    ({"skip_special_tokens": False, "truncate_prompt_tokens": 5}, ["skip_special_tokens", "truncate_prompt_tokens"]),
    ({"max_tokenz": 5, "options": {"heat": 1}, "ü\r\n,": 1, "unset": None}, ["max_tokenz", "options.heat", "????"]),
    ({"format": "json", "lora": [{"id": 0, "scale": 1}]}, ["format", "lora"]),
]


@pytest.mark.parametrize(("body", "names"), IGNORED)
def test_what_is_ignored_and_would_have_changed_the_answer_is_named(body: dict[str, Any], names: list[str]) -> None:
    for path, stream in zip(PATHS, (False, True), strict=True):
        _, ignored = sent(path, {"temperature": 0.7, "stream": stream, **body})
        assert sorted(ignored) == sorted(names)


@pytest.mark.parametrize(
    "body",
    [
        {"temperature": 0, "dynatemp_range": 0.5, "top_n_sigma": 1.0, "samplers": ["top_k"], "min_keep": 3},
        {"dynatemp_range": 0, "top_n_sigma": -1, "samplers": [], "min_keep": 0, "adaptive_target": -1.0, "tfs_z": 1},
        {"repeat_last_n": 64, "mirostat_tau": 5.0, "dry_base": 1.75, "xtc_threshold": 0.1, "length_penalty": 1.0},
        {"repeat_penalty": 1.0, "repeat_last_n": 64, "skip_special_tokens": True, "truncate_prompt_tokens": -1},
        {"user": "me", "metadata": {"a": "b"}, "keep_alive": "5m", "ttl": 60, "cache_prompt": False, "seed": 1},
        {"options": {"num_ctx": 4096, "num_gpu": 1}, "draft_model": "x", "n_cmpl": 1, "format": "", "lora": []},
        {"reasoning_effort": "high", "think": True, "enable_thinking": False, "include_reasoning": False},
    ],
)
def test_what_changes_nothing_is_not_named(body: dict[str, Any]) -> None:
    for path in PATHS:
        assert sent(path, body)[1] == []


# --- reasoning --------------------------------------------------------------------------------------------------------

SWITCH = TemplateFacts(frozenset({"enable_thinking"}), thinks=True)
EFFORT = TemplateFacts(frozenset({"reasoning_effort", "date"}), frozenset({"low", "high"}))
ALWAYS = TemplateFacts(thinks=True)
STRENGTH = TemplateFacts(frozenset({"reasoning_strength"}), frozenset({"none", "low"}), thinks=True)
BOTH = TemplateFacts(frozenset({"thinking", "thinking_effort"}), frozenset({"none", "low"}), thinks=True)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    ("template", "body", "variables", "names"),
    [
        (SWITCH, {"enable_thinking": False}, "enable_thinking=False\n", []),
        (SWITCH, {"think": False}, "enable_thinking=False\n", []),
        (SWITCH, {"think": "high"}, "enable_thinking=True\n", []),
        (SWITCH, {"reasoning_effort": "none"}, "enable_thinking=False\n", []),
        (SWITCH, {"reasoning_effort": "medium"}, "enable_thinking=True\n", []),
        (SWITCH, {"reasoning": {"effort": "none"}}, "enable_thinking=False\n", []),
        (SWITCH, {"thinking": {"type": "disabled"}}, "enable_thinking=False\n", []),
        (SWITCH, {"options": {"think": False}}, "enable_thinking=False\n", []),
        (SWITCH, {"reasoning_budget": 0}, "enable_thinking=False\n", []),
        (SWITCH, {"reasoning_budget": 100}, "", []),
        (SWITCH, {"chat_template_kwargs": {"enable_thinking": False}}, "enable_thinking=False\n", []),
        (SWITCH, {"chat_template_kwargs": {"enable_thinking": True}, "think": False}, "enable_thinking=True\n", []),
        (SWITCH, {"chat_template_kwargs": {"unread": 1}}, "", []),
        (EFFORT, {"reasoning_effort": "low"}, "reasoning_effort=low\n", []),
        (EFFORT, {"reasoning_effort": "medium"}, "", ["reasoning_effort"]),
        (EFFORT, {"think": True}, "", []),
        (EFFORT, {"chat_template_kwargs": {"date": "today"}}, "date=today\n", []),
        (STRENGTH, {"think": "low"}, "reasoning_strength=low\n", []),
        (STRENGTH, {"think": False}, "reasoning_strength=none\n", []),
        (STRENGTH, {"chat_template_kwargs": {"reasoning_effort": "low"}}, "reasoning_strength=low\n", []),
        (BOTH, {"think": False}, "thinking=False\n", []),
        (BOTH, {"think": "high"}, "thinking=True\n", ["think"]),
        (ALWAYS, {"enable_thinking": False}, "", []),
        (ALWAYS, {"enable_thinking": True}, "", []),
        (ALWAYS, {"think": ["what"], "reasoning_effort": 5.5}, "", []),
    ],
)
def test_the_template_is_given_what_it_reads(
    path: str, template: TemplateFacts, body: dict[str, Any], variables: str, names: list[str]
) -> None:
    request, ignored = sent(path, body, ByteText(template))
    assert bytes(request.prompt).decode() == f"{variables}user: hi\nassistant: "
    assert ignored == names


def test_a_prompt_without_a_template_has_no_reasoning_to_ask_for() -> None:
    assert sent("/v1/completions", {"prompt": "hi", "messages": None, "think": False}, ByteText(ALWAYS))[1] == []


def test_variables_of_a_template_are_an_object() -> None:
    with client(Rig(FakeChain(tuple(b"ok")))) as http:
        answer = http.post("/v1/chat/completions", json={"messages": HI, "chat_template_kwargs": "x"})
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, "chat_template_kwargs")
