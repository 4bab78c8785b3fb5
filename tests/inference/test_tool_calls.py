"""Tool calls in each family's notation. The samples are written after the families' chat templates."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Any

import jsonschema
import pytest

from meshd.inference.engine import Constraint
from meshd.inference.masks import Masks, byte_table, compile_grammar
from meshd.inference.text.detokenize import Detokenizer, Reasoning
from meshd.inference.text.grammar import Subgrammar, answer_grammar
from meshd.inference.text.tool_formats import FORMATS, MARKUP, THINK_TAGS, ToolFormat, described_turns, native_turns
from meshd.inference.text.tool_parser import MessageDelta, MessageParser
from meshd.inference.text.worker.tokenizer import TextModel
from tests.fakes.chain import SESSION
from tests.inference.tokenizers_on_disk import byte_level
from tests.schemas import random_schema

HERMES, XML, NEMO, MISTRAL, GEMMA, HARMONY, LLAMA = FORMATS
TOOLS = {"go": {"properties": {"zip": {"type": "string"}}}}
CITY = 'Zürich 🦀 "}</tool_call>\\'
VALUES = {"to": CITY, "zip": "8001", "via": [1, {"fast": True}]}
ARGS = json.dumps(VALUES, ensure_ascii=False)
CALL = f'{{"name": "go", "arguments": {ARGS}}}'
BARE = CALL.replace("arguments", "parameters")
ANALYSIS = "<|channel|>analysis<|message|>So.<|end|><|start|>assistant"
PARAMETERS = "".join(
    f"<parameter={key}>\n{raw}\n</parameter>\n" for key, raw in {**VALUES, "via": '[1, {"fast": true}]'}.items()
)
QUOTED = f'{{to:<|"|>{CITY}<|"|>,zip:<|"|>8001<|"|>,via:[1,{{fast:true}}]}}'
SAMPLES = [  # format, answer, reasoning, content, number of calls
    (
        HERMES,
        f"<think>\nSo.\n</think>\n\nWait.\n<tool_call>\n{CALL}\n</tool_call>\n<tool_call>{CALL}",
        "So.",
        "Wait.",
        2,
    ),
    (HERMES, f"<tool_call>[{CALL}, {CALL}]</tool_call>", "", "", 2),
    (HERMES, f'<tool_call>{{"arguments": {ARGS}, "name": "go"}}</tool_call>', "", "", 1),
    (HERMES, f'<tool_call>{{"name": "go", "arguments": {json.dumps(ARGS)}}}</tool_call>', "", "", 1),
    (HERMES, "Write <tool_call> first. <tool ", "", "Write <tool_call> first. <tool ", 0),
    (XML, f"<tool_call>\n<function=go>\n{PARAMETERS}</function>\n</tool_call>", "", "", 1),
    (NEMO, f'[TOOL_CALLS] [{CALL[:-1]}, "id": "a1b2c3d4e"}}, {CALL}]', "", "", 2),
    (
        MISTRAL,
        f"[THINK]So.[/THINK][TOOL_CALLS]go[CALL_ID]a1b2c3d4e[ARGS]{ARGS}[TOOL_CALLS]go[ARGS]{ARGS}",
        "So.",
        "",
        2,
    ),
    (GEMMA, f"<|channel>thought\nSo.\n<channel|><|tool_call>call:go{QUOTED}<tool_call|>", "So.", "", 1),
    (HARMONY, f"{ANALYSIS}<|channel|>commentary to=functions.go <|constrain|>json<|message|>{ARGS}", "So.", "", 1),
    (HARMONY, f" to=functions.go<|channel|>commentary json<|message|>{ARGS}", "", "", 1),
    (HARMONY, f"{ANALYSIS}<|channel|>final<|message|>Paris", "So.", "Paris", 0),
    (LLAMA, f"<|python_tag|>{BARE}", "", "", 1),
    (LLAMA, f"{BARE}; {BARE}", "", "", 2),
    (LLAMA, '{"name": "Ada", "parameters": {}} ', "", '{"name": "Ada", "parameters": {}} ', 0),
]


def parsed(form: ToolFormat, pieces: Iterable[bytes], **options: bool) -> MessageDelta:
    tags = THINK_TAGS[{MISTRAL: 1, GEMMA: 2}.get(form, 0)]
    parser = MessageParser(form, TOOLS, Reasoning(opened=False, tags=tags), **options)
    whole, text = MessageDelta(), Detokenizer()
    for piece in pieces:
        whole.extend(parser.push(text.feed([bytes(ids).decode(errors="replace") for ids in text.add(piece)])))
    whole.extend(parser.push(text.finish(), last=True))
    return whole


@pytest.mark.parametrize("sample", SAMPLES)
def test_split_at_any_byte_it_is_the_same_call(sample: tuple[ToolFormat, str, str, str, int]) -> None:
    form, text, reasoning, content, calls = sample
    data = text.encode()
    whole = parsed(form, [data])
    assert (whole.reasoning, whole.content) == (reasoning, content)
    assert [(call.name, json.loads(call.arguments)) for call in whole.calls] == [("go", VALUES)] * calls
    assert parsed(form, [bytes([byte]) for byte in data]) == whole
    assert parsed(form, [data], parallel=False).calls == whole.calls[:1]
    for at in range(len(data)):
        assert parsed(form, [data[:at], data[at:]]) == whole


def test_damaged_answers_parse_alike_in_any_pieces_and_lose_no_text() -> None:
    rng, junk = Random(1), [*sorted(MARKUP), *'{}[]",:;\\< \n', "\\ud800", "NaN", "[" * 1500]
    for _ in range(1500):
        form, text, *_ = rng.choice(SAMPLES)
        for _ in range(rng.randint(1, 4)):
            at = rng.randint(0, len(text))
            text = text[:at] + rng.choice(junk) + text[at + rng.choice([0, 1, 5, 30, 999]) :]
        data, size = text.encode(), rng.randint(1, 9)
        whole = parsed(form, [data])
        assert parsed(form, [data[at : at + size] for at in range(0, len(data), size)]) == whole, text
        if not whole.calls and form != HARMONY and not any(begin in text for begin, _ in THINK_TAGS):
            assert whole.content == text


@pytest.mark.parametrize("form", FORMATS)
def test_forced_arguments_are_valid_whatever_the_model_draws(form: ToolFormat) -> None:
    rng = Random(2)
    for _ in range(10):
        schema, masks = random_schema(rng), Masks(256, byte_table)
        grammar = answer_grammar(form, {"go": Subgrammar("json", json.dumps(schema), "tools")}, None, parallel=True)
        constraint, ids = (
            Constraint(compile_grammar(grammar), eos_ids=(0,)),
            tuple(ANALYSIS.encode() * (form == HARMONY)),
        )
        while 0 not in ids:
            allowed = [i for i, yes in enumerate(masks.allowed(SESSION, constraint, ids, ())) if yes]
            ids += tuple(rng.choices(allowed, [20 if i in b'"]}' else 1 for i in allowed]))
        whole = parsed(form, [bytes(ids[:-1])], structured=True)
        assert whole.calls
        assert not whole.content
        for call in whole.calls:
            jsonschema.Draft202012Validator(schema).validate(json.loads(call.arguments))


@pytest.mark.parametrize(
    ("begin", "text", "expected"),
    [("<think>", "", b"<{"), ("<think>", "<think>any } text</think>", b"\n{"), ("", "{ so</think>\n\n", b"{")],
)
def test_the_mask_begins_after_the_thinking(begin: str, text: str, expected: bytes) -> None:
    grammar = answer_grammar(HERMES, {}, Subgrammar("json", '{"type": "object"}', "x"), think=(begin, "</think>"))
    mask = Masks(256, byte_table).allowed(SESSION, Constraint(compile_grammar(grammar)), tuple(text.encode()), ())
    assert bytes(i for i in range(256) if mask[i]) == expected


def test_markup_inside_structured_content_is_text() -> None:
    text = '{"a": "[TOOL_CALLS]go[ARGS]{}"}'
    assert parsed(MISTRAL, [text.encode()], structured=True) == MessageDelta(text)
    assert not parsed(HERMES, [b'<tool_call>\n{"name": "g'], structured=True)


TALK: list[dict[str, Any]] = [
    {"role": "user", "content": "hi"},
    {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"id": i, "function": {"name": i, "arguments": {}}} for i in "ab"],
    },
    {"role": "tool", "content": "B", "tool_call_id": "b"},
    {"role": "tool", "content": "A", "tool_call_id": "a"},
]


def test_turns_suit_the_template() -> None:
    single = native_turns(TALK, LLAMA)
    assert [turn["content"] or turn["tool_calls"][0]["id"] for turn in single] == ["hi", "b", "B", "a", "A"]
    short = native_turns(TALK, NEMO)
    assert short[1]["tool_calls"][1]["id"] == short[2]["tool_call_id"]
    assert len(short[2]["tool_call_id"]) == 9
    plain = described_turns(TALK, [{"function": {"name": "lookup", "parameters": {}}}])
    assert [turn["role"] for turn in plain] == ["system", "user", "assistant", "user"]
    assert "lookup" in plain[0]["content"]
    assert [call.name for call in parsed(HERMES, [plain[2]["content"].encode()]).calls] == ["a", "b"]


def test_a_template_that_drops_the_tools_has_no_format(tmp_path: Path) -> None:
    turns = "{% for m in messages %}{{ m.content }}{% for c in m.tool_calls %}[TOOL_CALLS]{{ c.function.name }}[ARGS]"
    turns += "{% endfor %}{% endfor %}"
    assert TextModel(byte_level(tmp_path / "a", template=turns)).find_facts().tools is None
    model = TextModel(byte_level(tmp_path / "b", template="{{ tools | tojson }}" + turns))
    assert model.find_facts().tools == MISTRAL
    assert "lookup" in model.decode(model.chat(TALK, {"tools": [{"name": "lookup"}]}))
    assert b"".join(map(model.piece, model.encode(CITY))) == CITY.encode()
