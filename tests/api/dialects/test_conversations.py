"""What becomes of a conversation on its way into the prompt, in each dialect."""

import json
from itertools import pairwise

import pytest

from meshd.api.dialects.ollama_context import as_context
from meshd.chain.steps import pack_ids
from meshd.inference.schedule import same_ids
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import HARMONY
from tests.api.dialects.conversations import (
    CALLED,
    CHAT,
    ITEM,
    MESSAGES,
    OLLAMA,
    RESPONSES,
    USED,
    Recording,
    asked,
    recording,
    result,
)
from tests.api.dialects.entry import HI, Entry, saying
from tests.api.rig import client


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("path", "turns", "kind", "note"),
    [
        (CHAT, [CALLED, {"role": "tool", "content": [{"type": "image_url"}]}], "image_url", "[image_url left out"),
        (MESSAGES, [USED, result({"type": "image", "source": {}})], "image", "[image left out"),
        (MESSAGES, [USED, result({"type": "tool_reference", "tool_name": "Grep"})], "tool_reference", "tool Grep is"),
        (MESSAGES, [{"role": "user", "content": [{"type": "hologram"}]}], "hologram", "[hologram left out"),
        (
            RESPONSES,
            [ITEM, {**ITEM, "type": "function_call_output", "output": [{"type": "input_image"}]}],
            "input_image",
            "[",
        ),
        (RESPONSES, [{"type": "web_search_call"}, *HI], "web_search_call", "assistant: [web_search_call left out"),
        (
            OLLAMA,
            [{"role": "assistant", "content": "So."}, {"role": "tool", "images": ["AA=="]}],
            "image",
            "[image left",
        ),
    ],
)
def test_a_block_that_the_model_cannot_read_becomes_a_note(path, turns, kind, note, stream):
    body = {"input" if path == RESPONSES else "messages": [*HI, *turns], "stream": stream}
    answer, prompt = asked(path, body)
    assert (answer.status_code, answer.headers["x-mesh-ignored"]) == (200, f"content.{kind}")
    assert note in prompt


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (MESSAGES, {"messages": [{"role": "user", "content": [{"type": "image"}]}]}),
        (MESSAGES, {"messages": [*HI, USED, result({"type": "a\r\nb"})]}),
        (RESPONSES, {"input": [{"role": "user", "content": [{"type": "input_file"}]}]}),
        (OLLAMA, {"messages": [{"role": "user", "images": ["AA=="]}]}),
    ],
)
def test_a_first_question_about_a_picture_and_a_malformed_block_are_refused(path, body):
    assert asked(path, body)[0].status_code == 400


def talk(turns):
    said = [{"role": role, "content": f"{role} {at} " * 3} for at in range(turns) for role in ("user", "assistant")]
    return [{"role": "system", "content": "Be brief."}, *said, {"role": "user", "content": "And now?"}]


def test_ollama_drops_the_oldest_turns_in_steps():
    beginnings = set()
    for turns in range(80, 92):
        answer, prompt = asked(OLLAMA, {"messages": talk(turns)})
        assert answer.headers["x-mesh-ignored"] == "messages.oldest"
        assert prompt.startswith("system: Be brief.\nuser: user ")
        assert prompt.endswith(f"assistant {turns - 1} \nuser: And now?\nassistant: ")
        assert 2000 < len(prompt) <= 3500
        beginnings.add(prompt[:40])
    assert len(beginnings) <= 2
    answer, prompt = asked(OLLAMA, {"messages": talk(10)})
    assert "user 0" in prompt
    assert "x-mesh-ignored" not in answer.headers


@pytest.mark.parametrize(
    ("token_chars", "turn_tokens", "system_tokens"), [(1, 350, 0), (5, 350, 0), (5, 500, 0), (5, 60, 0), (5, 200, 2400)]
)
def test_turns_of_a_chat_with_a_full_context_share_a_prefix(monkeypatch, token_chars, turn_tokens, system_tokens):
    token = "x" * token_chars

    async def encode(_self, text, **_):
        return list(text.replace(token, "x").encode())

    async def chat(self, messages, *_, **__):
        return await encode(self, "".join(f"{message['content']}\n" for message in messages))

    monkeypatch.setattr(Recording, "encode", encode)
    monkeypatch.setattr(Recording, "chat", chat)
    messages = [{"role": "system", "content": token * system_tokens}]
    _, rig = recording(context=4096)
    with client(rig) as http:
        for turn in range(140):
            messages.append({"role": "user", "content": f"{turn} {token * turn_tokens}"})
            if turn >= 119:
                http.post(OLLAMA, json={"model": "tiny", "stream": False, "messages": messages}).raise_for_status()
            messages.append({"role": "assistant", "content": "ok"})
    prompts = [list(request.prompt) for request in rig.chain.requests]
    shared = sum(same_ids(*pair) for pair in pairwise(map(pack_ids, prompts)))
    assert shared >= 0.6 * sum(map(len, prompts[1:]))
    assert all(system_tokens + (3584 - system_tokens) / 3 < len(prompt) <= 3584 for prompt in prompts)


THINKS = TemplateFacts(frozenset({"enable_thinking"}), thinks=True)


@pytest.mark.parametrize(
    ("path", "more", "facts", "free"),
    [
        (OLLAMA, {"options": {"num_predict": 1600}}, None, 1600),
        (OLLAMA, {"options": {"num_predict": 3900}}, None, 2000),
        (OLLAMA, {"options": {"num_predict": 100}}, THINKS, 100),
        (OLLAMA, {"options": {"num_predict": -1}}, None, 500),
        (OLLAMA, {}, THINKS, 1500),
        (OLLAMA, {}, TemplateFacts(tools=HARMONY), 1500),
        (OLLAMA, {"think": False}, THINKS, 500),
        (OLLAMA, {"think": 600}, THINKS, 1100),
        (CHAT, {"truncate": True, "max_completion_tokens": 1600}, None, 1600),
        (CHAT, {"truncate": True, "max_tokens": -1}, None, 500),
    ],
)
def test_a_shortened_chat_leaves_space_for_its_answer(path, more, facts, free):
    _, prompt = asked(path, {"messages": talk(80), **more}, recording(facts=facts)[1])
    assert free <= 4000 - len(prompt) < free + 1400  # turns go in steps


def test_a_context_and_a_count_of_tokens_leave_the_same_space_as_a_chat():
    _, prompt = asked(OLLAMA, {"messages": talk(80), "options": {"num_predict": 1900}})
    counted, _ = asked("/tokenize", {"messages": talk(80), "truncate": True, "max_tokens": 1900})
    body = {"prompt": "And now?", "context": as_context(talk(80)[:-1]), "options": {"num_predict": 1900}}
    assert bytes(counted.json()["tokens"]).decode() == prompt == asked("/api/generate", body)[1]
    assert len(prompt) <= 4000 - 1900


def test_a_long_run_of_calls_keeps_its_question_and_no_result_without_its_call():
    made = {"role": "assistant", "tool_calls": [{"function": {"name": "weather", "arguments": {}}}]}
    _, prompt = asked(OLLAMA, {"messages": [*HI, *[made, {"role": "tool", "content": "rain " * 50}] * 40]})
    assert prompt.startswith("user: hi\nassistant: <tool_call>")
    assert 1 < prompt.count("<tool_call>") == prompt.count("<tool_response>") < 40


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (OLLAMA, {"messages": talk(80), "truncate": False}),
        (OLLAMA, {"messages": [*talk(3), {"role": "user", "content": "x" * 5000}]}),
        (CHAT, {"messages": talk(80)}),
        (MESSAGES, {"messages": talk(80)}),
    ],
)
def test_other_conversations_that_are_too_long_are_refused(path, body):
    answer, _ = asked(path, body)
    assert answer.status_code == 400
    assert "context" in answer.text


@pytest.mark.parametrize(
    ("path", "more", "ending"),
    [
        (OLLAMA, {}, "assistant: Once"),
        (MESSAGES, {}, "assistant: Once"),
        (CHAT, {"prefill_assistant": True}, "assistant: Once"),
        (CHAT, {}, "Once\nassistant: "),
        (OLLAMA, {"format": "json"}, "Once\nassistant: "),
    ],
)
def test_a_last_turn_by_the_assistant_is_continued_where_the_dialect_does_so(path, more, ending):
    assert asked(path, {"messages": [*HI, {"role": "assistant", "content": "Once"}], **more})[1].endswith(ending)


def test_a_continued_answer_has_no_header_of_a_channel():
    _, rig = recording(" more<|end|>", facts=TemplateFacts(tools=HARMONY))
    answer, _ = asked(OLLAMA, {"messages": [*HI, {"role": "assistant", "content": "Once"}]}, rig)
    assert answer.json()["message"]["content"] == " more"


@pytest.mark.parametrize("path", ["/v1/completions", "/api/generate"])
@pytest.mark.parametrize("prefix", ["a[<b", ""])
def test_a_suffix_asks_for_the_middle(path, prefix):
    answer, prompt = asked(path, {"prompt": prefix, "suffix": "c"}, recording()[1])
    assert (answer.status_code, prompt) == (200, f"{prefix}_c")


def test_the_context_of_an_answer_carries_its_conversation_on():
    first, _ = asked("/api/generate", {"system": "Be brief.", "prompt": "I am Zoë."})
    second, _ = asked("/api/generate", {"prompt": "So?", "context": first.json()["context"], "stream": True})
    context = json.loads(second.text.splitlines()[-1])["context"]
    _, prompt = asked("/api/generate", {"prompt": "Who?", "context": context})
    assert (
        prompt == "system: Be brief.\nuser: I am Zoë.\nassistant: ok\nuser: So?\nassistant: ok\nuser: Who?\nassistant: "
    )
    answer, prompt = asked("/api/generate", {"system": "Shout.", "prompt": "x" * 3440, "context": context})
    assert (answer.headers["x-mesh-ignored"], prompt[:20]) == ("messages.oldest", "system: Shout.\nuser:")
    for foreign in ([1, 2, 3], context[:-1], [-1], "text"):
        assert "context must be" in asked("/api/generate", {"prompt": "Who?", "context": foreign})[0].text


def test_a_text_completion_may_spell_out_control_tokens_and_a_chat_takes_no_suffix():
    text, rig = recording()
    asked("/v1/completions", {"prompt": "<|fim_prefix|>"}, rig)
    assert text.special
    assert asked(CHAT, {"messages": HI, "suffix": "c"})[0].json()["error"]["param"] == "suffix"
    assert asked("/v1/completions", {"prompt": [1], "suffix": "c"})[0].json()["error"]["param"] == "suffix"


def test_other_spellings_of_a_conversation():
    text, rig = recording()
    parts = [{"type": "text", "text": "count 1"}, {"type": "text", "text": "2 more"}]
    asked(CHAT, {"messages": [{"role": "assistant", "reasoning": "Hm."}, {"role": "user", "content": parts}]}, rig)
    assert (text.messages[0]["reasoning_content"], text.messages[1]["content"]) == ("Hm.", "count 1\n2 more")
    tools = [{"function": {"name": "now", "parameters": {"type": "", "properties": None}}}]
    assert "user: hi" in asked(OLLAMA, {"messages": [{"role": "User", "content": "hi"}], "tools": tools})[1]
    refusal = {"role": "assistant", "content": [{"type": "refusal", "refusal": "No."}]}
    assert "assistant: No." in asked(RESPONSES, {"input": [*HI, refusal, *HI]})[1]


def test_damaged_arguments_do_not_look_like_none():
    rig = saying('<tool_call>{"name": "weather", "arguments": {"city": "K"x"}}')
    answer, _ = asked(MESSAGES, {"messages": HI, "tools": [{"name": "weather"}]}, rig)
    assert "city" in json.dumps(answer.json()["content"][0]["input"])


@pytest.mark.parametrize("stream", [False, True])
def test_a_call_with_damaged_arguments_reaches_an_ollama_client_as_text(stream):
    damaged = {"id": "a", "type": "function", "function": {"name": "weather", "arguments": '{"city": Oslo}'}}
    with client(Entry({"role": "assistant", "tool_calls": [damaged]}).rig()) as http:
        answer = http.post(OLLAMA, json={"model": "tiny", "messages": HI, "stream": stream})
    said = "".join(json.loads(line)["message"]["content"] for line in answer.text.splitlines())
    assert said == '{"name": "weather", "arguments": {"city": Oslo}}\n'
