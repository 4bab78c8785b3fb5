"""Models that think: stop strings, thinking budgets, and who gets the thought, in every dialect."""

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.inference.text.reasoning import CHANNEL_TAGS, ReasoningMarkers, ReasoningSplitter
from meshd.inference.text.text import HashText, TemplateFacts
from meshd.inference.text.tool_formats import HARMONY, HERMES, THINK_TAGS
from meshd.inference.text.tool_parser import MessageParser
from tests.api.dialects.entry import HI
from tests.api.generation.rehearsal import Rehearsal
from tests.api.rig import SPEC, Rig, client
from tests.chain.room import spec
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS, ByteText
from tests.inference.text.made_up_templates import learned

CHAT, MESSAGES, RESPONSES, OLLAMA = "/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"
COMMAND_R7B = learned("command-r7b")
THINKS = TemplateFacts(thinks=True)
ON = {"thinking": {"type": "adaptive"}}


def scripted(text, facts=THINKS, *, opening="", step=1):
    chain = FakeChain((*text.encode(), EOS), step=step)
    return Rig(chain, ByteText(facts, opening=opening), replace(SPEC, context=4000))


def said(rig, path, **body):
    """The reasoning and the answer."""
    with client(rig) as http:
        answer = http.post(path, json={"input" if path == RESPONSES else "messages": HI, "stream": False, **body})
    assert answer.status_code == 200, answer.text
    assert "x-mesh-ignored" not in answer.headers
    lines = [line.removeprefix("data: ") for line in answer.text.splitlines()]
    parts = [part for line in lines if line.startswith("{") for part in _parts(path, json.loads(line))]
    return tuple("".join(part[at] or "" for part in parts) for at in (0, 1))


def _parts(path, event):
    if path == CHAT:
        turns = [choice.get("delta") or choice.get("message") or {} for choice in event["choices"]]
        return [(turn.get("reasoning_content"), turn.get("content")) for turn in turns]
    if path == OLLAMA:
        return [(event["message"].get("thinking"), event["message"]["content"])]
    if path == MESSAGES:
        return [(block.get("thinking"), block.get("text")) for block in event.get("content", [event.get("delta", {})])]
    items = event.get("output", [event["item"]] if event.get("type") == "response.output_item.done" else [])
    texts = [(item["type"], item["content"][0]["text"]) for item in items]
    return [(text, "") if kind == "reasoning" else ("", text) for kind, text in texts]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (CHAT, {"stop": ["Seen:"]}),
        (RESPONSES, {"stop": ["Seen:"]}),
        (MESSAGES, {"stop_sequences": ["Seen:"], **ON}),
        (OLLAMA, {"options": {"stop": ["Seen:"]}}),
    ],
)
def test_a_stop_string_ends_the_answer_and_not_the_thought(path, body, stream):
    rig = scripted("<think>It wants a Seen: line</think>Act. Seen: rain", step=5)
    assert said(rig, path, stream=stream, **body) == ("It wants a Seen: line", "Act. ")


@pytest.mark.parametrize(
    ("facts", "opening", "text"),
    [
        (THINKS, "", "\n<think>\na\n<b\n</think>\n\nc\nd"),
        (THINKS, "<think>\n", "a\n<b\n</think>\n\nc<d"),
        (replace(THINKS, think_tags=THINK_TAGS[1]), "", "[THINK]a\n<b[/THINK]c\nd"),
        (
            TemplateFacts(tools=HARMONY),
            "",
            "<|channel|>analysis<|message|>a\n<b<|end|><|start|>assistant<|channel|>final<|message|>c\nd",
        ),
    ],
)
def test_the_markup_of_a_thought_stops_nothing(facts, opening, text):
    assert said(scripted(text, facts, opening=opening), CHAT, stop=["\n", "<"]) == ("a\n<b", "c")


def test_a_resumed_answer_knows_that_it_is_thinking():
    text = "<think>a. b.</think>c. d"
    for cut in range(len(text) - 4):
        with client(scripted(text)) as http:
            asked = {"messages": HI, "max_tokens": 99, "stop": ".", "resume": {"tokens": list(text[:cut].encode())}}
            answer = http.post("/chain", json=asked).json()
        assert bytes(answer["tokens"]).decode() == text[cut:-2]


@pytest.mark.slow
@given(st.sampled_from([HERMES, COMMAND_R7B, HARMONY]), st.booleans(), st.data())
def test_the_splitter_keeps_all_text_and_agrees_with_the_parser(form, opened, data):
    tags = {HERMES: THINK_TAGS[0], COMMAND_R7B: THINK_TAGS[3], HARMONY: CHANNEL_TAGS}[form]
    words = st.sampled_from([*tags, *form.noise, "<|channel|>final<|message|>", "x", " ", "\n", "<"])
    text = (tags[0] if form == HARMONY else "") + "".join(data.draw(st.lists(words, max_size=12)))
    marks = ReasoningMarkers(tags, form.noise, opened and form != HARMONY)

    def flags(pieces):
        splitter = ReasoningSplitter(marks)
        spans = [span for piece in pieces for span in splitter.push(piece)] + splitter.push("", last=True)
        return [(char, span.answer) for span in spans for char in span.text]

    assert flags([text]) == flags(text)
    assert "".join(char for char, _ in flags(text)) == text
    parsed = MessageParser(form, {}, tags, opened=marks.opened).push(text, last=True)
    if form != HARMONY or text.rstrip("x \n").endswith("<|message|>"):
        assert flags(text).count(("x", True)) == parsed.content.count("x")


# --- budgets ----------------------------------------------------------------------------------------------------------


class EndlessThinker(HashText):
    """The rehearsal model's noise never closes the thought that this template opens."""

    template = THINKS

    async def chat(self, *messages, **options):
        return [*await super().chat(*messages, **options), *b"<think>"]


def thinker():
    return Rig(Rehearsal(), EndlessThinker(ByteText()), spec())


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (CHAT, {"thinking_budget_tokens": 5, "stream": True}),
        (CHAT, {"reasoning": {"max_tokens": 5}, "logprobs": True}),
        (CHAT, {"chat_template_kwargs": {"thinking_budget": 5}}),
        (RESPONSES, {"reasoning": {"max_tokens": 5}}),
        (MESSAGES, {"thinking": {"type": "enabled", "budget_tokens": 5}, "stream": True}),
        (OLLAMA, {"think": 5}),
        (OLLAMA, {"reasoning_budget": 5}),
    ],
)
def test_a_thought_is_closed_at_its_budget(path, body):
    greedy = {"temperature": 0, "max_output_tokens" if path == RESPONSES else "max_tokens": 25}
    greedy = {"options": greedy} if path == OLLAMA else greedy
    endless, _ = said(thinker(), CHAT, temperature=0, max_tokens=5)
    thought, answer = said(thinker(), path, **greedy, **body)
    assert thought == endless
    assert len(answer) == 25 - 5 - len("\n</think>")


@pytest.mark.parametrize("variables", [(), ("enable_thinking",)], ids=["no switch", "a switch without effect"])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (OLLAMA, {"think": False}),
        (CHAT, {"reasoning_effort": "none", "stream": True}),
        (CHAT, {"enable_thinking": False, "reasoning_budget": -1}),
        (CHAT, {"chat_template_kwargs": {"enable_thinking": False}}),
        (RESPONSES, {"reasoning": {"effort": "none"}}),
        (MESSAGES, {"thinking": {"type": "disabled"}}),
    ],
)
def test_reasoning_that_the_template_always_opens_can_be_turned_off(path, body, variables, monkeypatch):
    monkeypatch.setattr(EndlessThinker, "template", replace(THINKS, variables=frozenset(variables)))
    greedy = {"temperature": 0, "max_output_tokens" if path == RESPONSES else "max_tokens": 25}
    thought, answer = said(thinker(), path, **({"options": greedy} if path == OLLAMA else greedy), **body)
    assert (thought, bool(answer)) == ("", True)


def test_an_answer_with_a_budget_is_the_same_wherever_it_is_resumed_or_cut():
    asked = {"messages": HI, "max_tokens": 15, "reasoning_budget": 3, "temperature": 1, "seed": 5}
    with client(thinker()) as http:
        tokens = http.post("/chain", json=asked).json()["tokens"]
        assert bytes(tokens[3:12]) == b"\n</think>"
        for cut in (2, 3, 5, 12, 13):
            assert (
                http.post("/chain", json=asked | {"resume": {"tokens": tokens[:cut]}}).json()["tokens"] == tokens[cut:]
            )
            short = http.post("/chain", json=asked | {"max_tokens": cut}).json()
            assert (short["tokens"], short["finish_reason"], len(short["route"])) == (tokens[:cut], "length", 1)


def test_a_schema_holds_after_a_closed_thought():
    _, answer = said(thinker(), CHAT, reasoning_budget=4, guided_json={"type": "boolean"}, seed=1)
    assert answer in ("true", "false")


@pytest.mark.parametrize(
    ("text", "budget", "thought"),
    [("<think>ab</think>c", 50, "ab"), ("<think>ab</think>c", 3, "ab"), ("<think>aö.........c", 2, "aö")],
)
def test_a_budget_cuts_no_character_and_no_tag(text, budget, thought):
    assert said(scripted(text, step=4), CHAT, reasoning_budget=budget) == (thought, "c")


def test_a_budget_that_is_no_count_is_named():
    with client(scripted("ok")) as http:
        answer = http.post(CHAT, json={"messages": HI, "reasoning": {"max_tokens": "few"}, "reasoning_budget": -1})
    assert answer.headers["x-mesh-ignored"] == "reasoning.max_tokens"


# --- Anthropic's default ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("stream", [False, True])
def test_anthropics_dialect_thinks_only_when_asked(stream):
    rig = scripted("<think>Hm.</think>Hi", replace(THINKS, variables=frozenset({"enable_thinking"})))
    assert said(rig, MESSAGES, stream=stream) == ("", "Hi")
    assert said(rig, MESSAGES, stream=stream, enable_thinking=True) == ("Hm.", "Hi")
    switches = [bytes(request.prompt).split()[0] for request in rig.chain.requests]
    assert switches == [b"enable_thinking=False", b"enable_thinking=True"]


def test_anthropics_default_does_not_cut_off_a_model_without_a_switch():
    rig = scripted("Hm.</think>Hi", opening="<think>")
    with client(rig) as http:
        assert http.post(MESSAGES, json={"messages": HI}).json()["content"] == [{"type": "text", "text": "Hi"}]
    assert [request.forced for request in rig.chain.requests] == [()]
