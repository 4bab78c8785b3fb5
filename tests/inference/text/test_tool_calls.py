"""Tool calls in each family's notation. The samples are written after the families' chat templates."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Any

import jsonschema
import pytest

from meshd.errors import CallerError
from meshd.inference.engine import Constraint
from meshd.inference.text import tool_formats
from meshd.inference.text.detokenize import Detokenizer
from meshd.inference.text.grammar import Subgrammar, response_grammar
from meshd.inference.text.reasoning import ReasoningMarkers
from meshd.inference.text.tool_formats import (
    FORMATS,
    GEMMA,
    HARMONY,
    HERMES,
    LLAMA,
    MARKUP,
    MISTRAL,
    SMOLLM3,
    THINK_TAGS,
    ToolFormat,
    described_turns,
    format_of,
    native_turns,
)
from meshd.inference.text.tool_parser import MessageDelta, MessageParser, joined
from meshd.inference.text.worker.tokenizer import TextModel
from meshd.inference.worker.decoding.masks import Masks, byte_table, compile_grammar
from tests.fakes.chain import SESSION
from tests.inference.text.lazy_checks import lazy_constraint, rejected
from tests.inference.text.made_up_templates import MINIMAX_TAG, TEMPLATES, learned
from tests.inference.text.tokenizers_on_disk import byte_level
from tests.schemas import random_schema

XML = HERMES
LFM, DEEPSEEK, K2 = tool_formats.LFM, tool_formats.DEEPSEEK, tool_formats.KIMI_K2
NEMO, GLM, DSML, R7B, K3 = map(learned, ("nemo", "glm", "dsml", "command-r7b", "kimi-k3"))
M1, M2, M3 = map(learned, ("minimax-m1", "minimax-m2", "minimax-m3"))
THINKS = {
    MISTRAL: THINK_TAGS[1],
    GEMMA: THINK_TAGS[2],
    R7B: THINK_TAGS[3],
    M3: ("<mm:think>", "</mm:think>"),
    K3: ("<|open|>think<|sep|>", "<|close|>think<|sep|>"),
}
TOOLS = {"go": {"properties": {"to": {}, "zip": {"type": "string"}, "via": {}}}}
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
RAW = {**VALUES, "via": '[1, {"fast": true}]'}


def each(pattern):
    """The parameters in a notation with tags."""
    kinds = {"to": ("true", "string"), "zip": ("true", "string"), "via": ("false", "array")}
    return "".join(pattern.format(key, raw, *kinds[key]) for key, raw in RAW.items())


def wide(text):
    """DeepSeek's spelling of its tokens."""
    return text.replace("|", "\uff5c").replace("~", "\u2581")


DSML_CALL = '<|DSML|invoke name="go">\n' + each('<|DSML|parameter name="{0}" string="{2}">{1}</|DSML|parameter>\n')
K3_CALL = '<|open|>call tool="go" index="1"<|sep|>' + each(
    '<|open|>argument key="{0}" type="{3}"<|sep|>{1}<|close|>argument<|sep|>'
)
K2_CALL = f"<|tool_call_begin|>functions.go:7<|tool_call_argument_begin|>{ARGS}<|tool_call_end|>"
M2_CALL = '<invoke name="go">\n' + each('<parameter name="{0}">{1}</parameter>\n') + "</invoke>\n"
M3_CALL = f'§<invoke name="go">§<to>{CITY}§</to>§<zip>8001§</zip>'
M3_CALL += "§<via>§<item>1§</item>§<item>§<fast>true§</fast>§</item>§</via>§</invoke>"
GLM_CALL = "<tool_call>go" + each("<arg_key>{0}</arg_key><arg_value>{1}</arg_value>") + "</tool_call>"
XML_CALL = f"<tool_call>\n<function=go>\n{PARAMETERS}</function>\n</tool_call>"
PYTHON = f"go(to={CITY!r}, zip='8001', via=[1, {{'fast': True}}])"
COHERE = f'{{"tool_call_id": "0", "tool_name": "go", "parameters": {ARGS}}}'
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
    (GLM, f"\n<think>So.</think>\nWait.\n{GLM_CALL}\n{GLM_CALL}", "So.", "Wait.", 2),
    (GLM, "<tool_call>go\n" + each("<arg_key>{0}</arg_key>\n<arg_value>{1}</arg_value>\n") + "</tool_call>", "", "", 1),
    (
        DEEPSEEK,
        wide(f"<|tool~calls~begin|><|tool~call~begin|>go<|tool~sep|>{ARGS}<|tool~call~end|><|tool~calls~end|>"),
        "",
        "",
        1,
    ),
    (DEEPSEEK, wide(f"<|tool~call~begin|>function<|tool~sep|>go\n```json\n{ARGS}\n```<|tool~call~end|>"), "", "", 1),
    (DEEPSEEK, f"<tool_call>{CALL}</tool_call>", "", "", 1),
    (
        DSML,
        wide(f"Wait.\n\n<|DSML|function_calls>\n{DSML_CALL}</|DSML|invoke>\n</|DSML|function_calls>"),
        "",
        "Wait.",
        1,
    ),
    (learned("lfm"), f"<|tool_call_start|>[{PYTHON}, {PYTHON}]<|tool_call_end|>Wait.", "", "Wait.", 2),
    (
        R7B,
        f"<|START_THINKING|>So.<|END_THINKING|><|START_ACTION|>[\n {COHERE},\n {COHERE}\n]<|END_ACTION|>",
        "So.",
        "",
        2,
    ),
    (R7B, "<|START_RESPONSE|>Paris<|END_RESPONSE|>", "", "Paris", 0),
    (learned("command-r"), f"Action: ```json\n[{COHERE}]\n```", "", "", 1),
    (learned("command-r"), "Action: none", "", "Action: none", 0),
    (K2, f"<|tool_calls_section_begin|>{K2_CALL}{K2_CALL}<|tool_calls_section_end|>", "", "", 2),
    (
        K3,
        f"<|open|>response<|sep|>Wait.<|close|>response<|sep|>{K3.opener}{K3_CALL}{K3.end}{K3.closer}<|close|>message<|sep|>",
        "",
        "Wait.",
        1,
    ),
    (M1, f"<tool_calls>\n{CALL}\n{CALL}\n</tool_calls>", "", "", 2),
    (M2, f"<minimax:tool_call>\n{M2_CALL}{M2_CALL}</minimax:tool_call>", "", "", 2),
    (
        M3,
        f"</mm:think>§<tool_call>\n{M3_CALL}\n{M3_CALL}\n§</tool_call>".replace("§", MINIMAX_TAG),
        "",
        "",
        2,
    ),
    # a missing opener
    (XML, XML_CALL.replace("<tool_call>", "Wait.", 1) + XML_CALL, "", "Wait.", 2),
    (XML, "<function=other>\n</function>", "", "<function=other>\n</function>", 0),
    (HERMES, f"{CALL}\n</tool_call>", "", "", 1),
    (K2, K2_CALL, "", "", 1),
    (GEMMA, f"<|tool_call>:go{QUOTED}<tool_call|>", "", "", 1),
    # a response that is only a code block or <tools> tags
    (HERMES, f"<think>So.</think>\n```json\n{CALL}\n```\n", "So.", "", 1),
    (HERMES, f"<tools>\n{CALL}\n</tools>\n<tools>{CALL}\n{CALL}</tools>", "", "", 3),
    (LLAMA, f"```json\n[{BARE}, {BARE}]\n```", "", "", 2),
    (HERMES, f"```json\n{{}}\n```\n<tool_call>{CALL}", "", "```json\n{}\n```", 1),
    *(
        (HERMES, text, "", text, 0)
        for text in (
            f"For example:\n```json\n{CALL}\n```",
            f"```json\n{CALL}\n```\nis an example.",
            f'```json\n[{CALL}, {{"name": "stay", "arguments": {{}}}}]\n```',
            '<tools>{"name": "go", "description": "Go.", "parameters": {}}</tools>',
        )
    ),
    # calls in the thought
    (XML, f"<think>So.\n{XML_CALL}", "So.", "", 1),
    (HERMES, f"<think>So.<tool_call>{CALL}</tool_call></think>Wait.", "So.", "Wait.", 1),
    (MISTRAL, f"[THINK]So.[TOOL_CALLS]go[ARGS]{ARGS}", "So.", "", 1),
    (GEMMA, f"<|channel>thought\nSo.<|tool_call>call:go{QUOTED}<tool_call|>", "So.", "", 1),
    (XML, f"<think>{XML_CALL} or not?</think>No.", f"{XML_CALL} or not?", "No.", 0),
    (XML, f"<think>Say {XML_CALL}</think>\n{XML_CALL}", f"Say {XML_CALL}", "", 1),
    (MISTRAL, "[THINK]No [TOOL_CALLS] now.[/THINK]Paris", "No [TOOL_CALLS] now.", "Paris", 0),
    (XML, "<think>As <function=go><parameter=to>?</think>Paris", "As <function=go><parameter=to>?", "Paris", 0),
    # stray and missing tags
    (MISTRAL, f"[TOOL_CALLS]go{ARGS}", "", "", 1),
    (XML, f"<function=go>\n{PARAMETERS}</function>Wait.", "", "Wait.", 1),
    (GEMMA, "Paris<channel|><|channel>thought\n<channel|>", "", "Paris", 0),
    (HERMES, "Models write <think> and </think>.", "", "Models write <think> and </think>.", 0),
    (XML, XML_CALL.replace("</parameter>\n", ""), "", "", 1),
    (XML, XML_CALL.replace("</function>\n", ""), "", "", 1),
    (XML, f"{XML_CALL}\nWait.", "", "\nWait.", 1),
    (XML, "<tool_call><function=go>" + each("<parameter={0}>{1}</parameter>") + "</function>", "", "", 1),
    (XML, f"<tool_call>\n<function=stay>\n{XML_CALL}", "", "<tool_call>\n<function=stay>", 1),
    (XML, f"<function=go>\n<parameter=to>\nBe{XML_CALL}", "", "<function=go>\n<parameter=to>\nBe<tool_call>", 1),
    (GEMMA, f"<|tool_call>call:go{{to:{json.dumps(CITY)},zip:'8001',via:[1,{{fast:true}}]}}<tool_call|>", "", "", 1),
]


def parsed(form: ToolFormat, pieces: Iterable[bytes], **options: bool) -> MessageDelta:
    parser, text = MessageParser(form, TOOLS, THINKS.get(form, THINK_TAGS[0]), **options), Detokenizer()
    texts = [text.feed([bytes(ids).decode(errors="replace") for ids in text.add(piece)]) for piece in pieces]
    return joined([*map(parser.push, texts), parser.push(text.finish(), last=True)])


def arguments(form, text, tools=TOOLS):
    return [json.loads(call.arguments) for call in MessageParser(form, tools).push(text, last=True).calls]


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_lazy_grammar_allows_the_valid_samples():
    for form, text, *_ in SAMPLES:
        reasoning = None if form == HARMONY else ReasoningMarkers(THINKS.get(form, THINK_TAGS[0]), form.noise)
        is_valid = "stay" not in text and json.dumps(ARGS) not in text
        assert (rejected(lazy_constraint(form, TOOLS, reasoning), text) is None) == is_valid, text


def test_a_code_block_of_other_json_is_streamed():
    for text in ('```json\n{"name": "Ada", "age', '```json\n{"rows": [1'):
        assert MessageParser(HERMES, TOOLS).push(text).content == text


@pytest.mark.slow
def test_damaged_answers_parse_alike_in_any_pieces_and_lose_no_text() -> None:
    rng, junk = (
        Random(1),
        [
            *sorted(
                MARKUP
                | {
                    mark
                    for form, *_ in SAMPLES
                    for mark in (form.opener, form.closer, form.end, form.bare, form.parameter_end, *form.noise)
                }
            ),
            *'{}[]",:;\\< \n',
            "\\ud800",
            "NaN",
            "[" * 1500,
        ],
    )
    for _ in range(1500):
        form, text, *_ = rng.choice(SAMPLES)
        for _ in range(rng.randint(1, 4)):
            at = rng.randint(0, len(text))
            text = text[:at] + rng.choice(junk) + text[at + rng.choice([0, 1, 5, 30, 999]) :]
        data, size = text.encode(), rng.randint(1, 9)
        whole = parsed(form, [data])
        assert parsed(form, [data[at : at + size] for at in range(0, len(data), size)]) == whole, text
        if (
            not whole.calls
            and form != HARMONY
            and not any(tag in text for tag in (*THINKS.get(form, THINK_TAGS[0]), *form.noise))
        ):
            assert whole.content == text


@pytest.mark.slow
@pytest.mark.parametrize("sample", [sample for sample in SAMPLES if sample[-1] and not sample[3]])
def test_an_answer_that_ends_early_has_no_valid_call_with_a_part_of_the_arguments(sample):
    form, text, *_ = sample
    for end in range(len(text)):
        for call in parsed(form, [text[:end].encode()]).calls:
            with contextlib.suppress(ValueError):
                assert json.loads(call.arguments) == VALUES, text[:end]


FILES = [
    '<a>\n  <parameter name="n">3</parameter>\n  <parameter name="m">4</parameter>\n</a>',
    '<parameter name="n">3</parameter>',
    "one\n</parameter>\ntwo </function> three\n</function>\nfour</arg_value> </invoke> </tool_call> five",
    "a</parameter>\n</function>\n</tool_call>\nb",
    "<parameter=n>\n1\n</parameter>\n<parameter=m>\n2\n</parameter>",
    "<parameter=zip>\n1\n</parameter>\nis how one writes it",
    "Use <parameter=x> here",
    "It begins with\n<parameter=zip>\nand goes on",
    "\n  indented\n\n",
    *(f"An example:\n{call}\n{call}\nThe end." for call in (XML_CALL, GLM_CALL, M2_CALL)),
]


@pytest.mark.parametrize("file", FILES)
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("form", "call", "parameter"),
    [
        (XML, "<tool_call>\n<function=go>\n{}</function>\n</tool_call>", "<parameter={}>\n{}\n</parameter>\n"),
        (GLM, "<tool_call>go{}</tool_call>", "<arg_key>{}</arg_key><arg_value>{}</arg_value>"),
        (
            M2,
            '<minimax:tool_call><invoke name="go">{}</invoke></minimax:tool_call>',
            '<parameter name="{}">{}</parameter>\n',
        ),
    ],
    ids=["qwen", "glm", "minimax"],
)
def test_a_file_may_hold_the_tags_of_the_call_that_writes_it(form, call, parameter, order, file):
    values = {"to": file, "zip": "8001"}
    text = call.format("".join(parameter.format(*pair) for pair in list(values.items())[::order]))
    assert arguments(form, text) == [values]
    assert arguments(form, f"{text}\n{text}") == [values, values]


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (HERMES, '<tool_call>{"name": "go", "arguments": {"to": "print("}")"}}</tool_call>'),
        (HERMES, '<tool_call>{"arguments": {"to": NaN}, "name": "go"}</tool_call>'),
        (LFM, "<|tool_call_start|>[go(to='print(')x')]<|tool_call_end|>"),
    ],
)
def test_a_stray_quote_makes_no_valid_call(form, text):
    for call in parsed(form, [text.encode()]).calls:
        with pytest.raises(json.JSONDecodeError):
            json.loads(call.arguments)


@pytest.mark.parametrize(
    ("schema", "raw", "value"),
    [
        ({"type": ["integer", "string"]}, "42", 42),
        ({"type": ["integer", "string"]}, "4.5", "4.5"),
        ({"anyOf": [{"type": "string"}, {"type": "null"}]}, "None", None),
        ({"enum": ["1", "2"]}, "1", "1"),
        ({"$ref": "#/$defs/code"}, "1", "1"),
        ({"$ref": "#/$defs/loop"}, "1", 1),
        ({"type": "array"}, "['a', True]", ["a", True]),
        ({"type": "string"}, '"a"', '"a"'),
    ],
)
def test_the_schema_types_a_value_without_quotes(schema, raw, value):
    tools = {
        "go": {"properties": {"a": schema}, "$defs": {"code": {"type": "string"}, "loop": {"$ref": "#/$defs/loop"}}}
    }
    assert arguments(XML, f"<function=go><parameter=a>{raw}</parameter></function>", tools) == [{"a": value}]


@pytest.mark.parametrize("opened", [False, True])
def test_only_a_leading_block_is_reasoning(opened):
    rng = Random(3)
    for _ in range(300):
        parts = rng.choices(["<think>", "</think>", "<", "</th", "ink>", " ", "\n", "a"], k=rng.randint(0, 12))
        parser, whole = MessageParser(HERMES, {}, THINK_TAGS[0], opened=opened), "".join(parts)
        said = joined([*map(parser.push, parts), parser.push("", last=True)])
        if opened or whole.lstrip().startswith(THINK_TAGS[0]):
            block, _, rest = whole.lstrip().removeprefix("" if opened else "<think>").partition("</think>")
            assert said == MessageDelta(rest.lstrip(), block.strip())
        else:
            assert said == MessageDelta(whole)


@pytest.mark.parametrize(
    ("form", "rendered"),
    [
        (DEEPSEEK, wide("<|tool~output~begin|>")),
        (LFM, "List of tools: []"),
        (K2, K2.opener + K2_CALL),
    ],
)
def test_a_format_is_known_by_its_rendered_call(form, rendered):
    assert format_of(f"go1 {rendered} go2", "go") == form


@pytest.mark.parametrize("gap", ["", "\n"])
def test_mimo_writes_qwens_tags_and_its_values_keep_their_line_breaks(gap: str) -> None:
    call = gap.join(["<tool_call>", "<function=go>", "<parameter=zip>a\n</parameter>", "</function>", "</tool_call>"])
    assert arguments(learned("mimo-on-lines" if gap else "mimo"), call) == [{"zip": "a\n"}]
    assert format_of(f"go1 {XML_CALL} go2", "go") == XML


@pytest.mark.slow
@pytest.mark.parametrize("form", [*FORMATS, *map(learned, TEMPLATES)])
def test_forced_arguments_are_valid_whatever_the_model_draws(form: ToolFormat) -> None:
    rng = Random(2)
    for _ in range(4):
        schema, masks = random_schema(rng), Masks(256, byte_table)
        grammar = response_grammar(form, {"go": Subgrammar("json", json.dumps(schema), "tools")}, None, parallel=True)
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
    grammar = response_grammar(HERMES, {}, Subgrammar("json", '{"type": "object"}', "x"), think=(begin, "</think>"))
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
    numbered = native_turns(TALK, K2)
    assert numbered[1]["tool_calls"][1]["id"] == numbered[2]["tool_call_id"] == "functions.b:1"
    written = native_turns(TALK, format_of("List of tools: [go1] go2", "go"))
    assert [call.name for call in parsed(LFM, [written[1]["content"].encode()]).calls] == ["a", "b"]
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


def test_a_template_that_describes_tools_but_drops_calls_keeps_its_own_text(tmp_path: Path) -> None:
    described = '<tools>{{ xml_tools }}</tools> Answer so:\n<tool_call>\n{"name": <function-name>}'
    shown = "{% if xml_tools and '/bare' not in messages[0].content %}" + described + "{% endif %}"
    model = TextModel(byte_level(tmp_path, template=shown + "{% for m in messages %}{{ m.content }}{% endfor %}"))
    form = model.find_facts().tools
    assert form == SMOLLM3
    written = native_turns(TALK, form)
    assert [call.name for call in parsed(form, [written[1]["content"].encode()]).calls] == ["a", "b"]
    with pytest.raises(CallerError, match="leaves out the tools"):
        model.chat([{"role": "user", "content": "/bare"}], {"tools": [{"function": {"name": "a"}}]})
