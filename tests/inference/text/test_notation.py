"""What a template renders is parsed back equal, in the notation that was learned from it."""

import json
import re
from itertools import takewhile
from operator import eq

import pytest
import trio

from meshd.errors import CallerError
from meshd.inference.engine import Constraint
from meshd.inference.text.client import TextEngine
from meshd.inference.text.grammar import Subgrammar, response_grammar
from meshd.inference.text.tool_formats import DESCRIBED, NAME_SLOT
from meshd.inference.text.tool_parser import MessageParser, joined
from meshd.inference.text.worker.conversation import plain_tool
from meshd.inference.text.worker.encoder import Encoder
from meshd.inference.text.worker.template import ChatTemplate
from meshd.inference.worker.decoding.masks import Masks, byte_table, compile_grammar
from tests.devices.supplies.cache import llama_source
from tests.fakes.chain import SESSION
from tests.inference.text.lazy_checks import lazy_constraint, rejected
from tests.inference.text.made_up_templates import TEMPLATES
from tests.inference.text.made_up_templates import template as made_up
from tests.inference.text.tokenizers_on_disk import byte_level

QUESTION = {"role": "user", "content": "Well?"}
TEXT = "Let me see, 1 < 2."
THOUGHT = "Hm, ö.\nSo be it."
CODE = "if a < b && c:\n    print(\"x\", 'y')  # <b>{z}</b> \\n\n"
WEATHER = ("get_weather", {"city": "Zürich 🦀", "zip": "8001", "days": 3, "exact": False})
WRITE = (
    "fs.write-2",
    {"code": CODE, "note": "", "plan": {"steps": [1.5, {"to": "é"}], "on": True}, "tags": ["a", "b"]},
)
CLOCK = ("read_clock", {})
PATH = ("open_path", {"path": "C:\\new"})
TYPES = {str: "string", int: "integer", bool: "boolean", dict: "object", list: "array"}
SCHEMAS = {
    name: {
        "type": "object",
        "properties": {key: {"type": TYPES[type(value)], "description": "d"} for key, value in values.items()},
        "required": [],
    }
    for name, values in (WEATHER, WRITE, CLOCK, PATH)
}
TOOLS = [
    {"type": "function", "function": {"name": name, "description": "d", "parameters": schema}}
    for name, schema in SCHEMAS.items()
]
TURNS = {
    "text": ("", TEXT, []),
    "thought": (THOUGHT, TEXT, []),
    "call": ("", "", [WEATHER]),
    "nested": ("", "", [WRITE]),
    "empty": ("", "", [CLOCK]),
    "backslash": ("", "", [PATH]),
    "several": ("", "", [WRITE, CLOCK, WEATHER]),
    "text and call": ("", TEXT, [WEATHER]),
    "thought and call": (THOUGHT, "", [WEATHER]),
    "all": (THOUGHT, TEXT, [WEATHER, WRITE]),
}
END_TOKEN = re.compile(
    r"<\|(ifm\|im_end|im_end|eot|eot_id|eom_id|end_of_text|END_OF_TURN_TOKEN|START_OF_TURN_TOKEN|end_of_msg|role_end"
    r"|call|calls|return|observation|content_model_end_sampling)\|>|</s>|<seed:eos>|<end_of_\w+>|\[e~\[|<SPECIAL_12>|<sep>"
    r"|<.end.of.sentence.>|<turn\|>|<\|tool_response>|</assistant>|<.hy_eos|<\|end\|>\n|<\|message_sep\|>\s*\Z"
)
EXCEPTIONS = {  # the manual lists them
    "LFM2.5-8B-A1B": ["backslash"],
    "LFM2.5-VL": ["backslash"],
    "Qwen3-ASR": ["thought", "thought and call", "all"],
}


def written(template, thought, text, calls):
    """Return what a model writes for this turn, and whether the prompt has opened a thought for it."""
    message = {"role": "assistant", "content": text, **({"reasoning_content": thought} if thought else {})}
    results = []
    for at, (name, values) in enumerate(calls):
        call = {"id": f"abcdefgh{at}", "type": "function", "function": {"name": name, "arguments": values}}
        message.setdefault("tool_calls", []).append(call)
        results.append({"role": "tool", "content": "ok", "tool_call_id": call["id"], "name": name})

    tools = TOOLS if template._tried([QUESTION], {"tools": TOOLS}) else list(map(plain_tool, TOOLS))

    def after_question(*messages):
        whole = template._tried([QUESTION, *messages], {"tools": tools}, closed=not messages)
        return whole.partition(QUESTION["content"])[2]

    prompt = after_question()
    turn = after_question(message)
    if calls and calls[0][0] not in turn:
        turn = after_question(message, *results)
    begin, end = template.facts.think_tags
    header = prompt.partition(begin)[0]
    if "<|CHATBOT_TOKEN|>" in turn:  # Command R puts instructions before an answer that is yet to be written
        header = "".join(turn.partition("<|CHATBOT_TOKEN|>")[:2])
    shared = sum(takewhile(bool, map(eq, header, turn)))
    turn = END_TOKEN.split(turn[shared:])[0]
    if begin in prompt:
        return turn.lstrip().removeprefix(begin), end in turn
    return turn, False


def parsed(template, pieces, **options):
    parser = MessageParser(template.notation.tools or DESCRIBED, SCHEMAS, template.notation.think, **options)
    return joined([*map(parser.push, pieces), parser.push("", last=True)])


def misread(template):
    """Return the names of the turns that do not come back as the template shows them."""
    faults = []
    for label, (thought, text, calls) in TURNS.items():
        turn, opened = written(template, thought, text, calls)
        said = parsed(template, [turn], opened=opened)
        for size in (1, 7):
            assert parsed(template, re.findall(rf"(?s).{{1,{size}}}", turn), opened=opened) == said, turn
        shown = (thought * (thought in turn), text * (text in turn), [call for call in calls if call[0] in turn])
        if f"analysis<|message|>{TEXT}" in turn or f"{TEXT}<|END_THINKING|>" in turn:  # rendered as a thought
            shown = (text, "", shown[2])
        if (
            said.reasoning,
            said.content.strip(),
            [(call.name, json.loads(call.arguments)) for call in said.calls],
        ) != shown:
            print(f"{label}: {turn!r}\n  {said}")
            faults.append(label)
    return faults


def assert_calls_can_be_forced(template):
    form = template.notation.tools or DESCRIBED
    name, values = WEATHER
    count = 1 if form.joint is None else 2
    call = (form.head + json.dumps(values, ensure_ascii=False) + form.tail).replace(NAME_SLOT, name)
    text = (form.joint or "").join([call] * count).join(form.around)
    grammar = response_grammar(
        form, {name: Subgrammar("json", json.dumps(SCHEMAS[name]), "tools")}, None, parallel=True
    )
    constraint = Constraint(compile_grammar(grammar), eos_ids=(0,))
    assert Masks(256, byte_table).allowed(SESSION, constraint, tuple(text.encode()), ())[0], text
    said = parsed(template, text, structured=True)
    assert [(call.name, json.loads(call.arguments)) for call in said.calls] == [WEATHER] * count, text
    assert not said.content, text


def assert_chosen_calls_are_checked(template):
    constraint = lazy_constraint(template.notation.tools or DESCRIBED, SCHEMAS)
    assert rejected(constraint, written(template, "", TEXT, [WEATHER, WRITE])[0]) is None
    wrong, _ = written(template, "", "", [CLOCK, (WEATHER[0], {"days": "many"})])
    assert "many" not in wrong or "many" in rejected(constraint, wrong), wrong


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_made_up_notation_is_learned(name):
    template = ChatTemplate(TEMPLATES[name], {})
    assert template.notation.tools.shows == "all"
    assert not misread(template)
    assert_calls_can_be_forced(template)
    if name != "json-in-a-string":  # The grammar makes such a model write an object.
        assert_chosen_calls_are_checked(template)
    prose = 'See [1], {"name": "Ada"} and <b>f(x=1)</b>:\n```json\n[{"name": "Bo"}]\n```'
    assert parsed(template, prose).content == prose


@pytest.mark.slow
def test_every_template_of_llama_cpp_is_parsed_back():
    faults = {}
    with_calls = 0
    for path in sorted((llama_source() / "models" / "templates").glob("*.jinja")):
        try:
            template = ChatTemplate(path.read_text(), {"bos_token": "<s>", "eos_token": "</s>"}, of_gguf=True)
        except CallerError:
            assert "tts" in path.stem or "translate" in path.stem
            continue
        with_calls += WEATHER[0] in written(template, *TURNS["call"])[0]
        if labels := misread(template):
            faults[path.stem] = labels
        assert_calls_can_be_forced(template)
        assert_chosen_calls_are_checked(template)
    assert faults == EXCEPTIONS
    assert with_calls >= 69


@pytest.mark.slow
def test_learned_control_tokens_reach_the_parser_and_the_masks(tmp_path):
    tags = ["<|do|>", "<|with|>", "<|done|>", "<|hm|>", "<|say|>"]
    added = {str(900 + at): {"content": tag, "special": True} for at, tag in enumerate(tags)}
    folder = byte_level(tmp_path, template=TEMPLATES["control-tokens"], added_tokens_decoder=added)
    encoder = Encoder(folder)  # all that an engine has
    turn = "<|hm|>So.<|done|><|do|>read_clock<|with|>{}"
    ids = encoder.inner_ids(turn)

    async def compiled():
        async with trio.open_nursery() as nursery:
            text = await TextEngine.start(nursery, folder, log=print)
            assert await text.decode([1, *ids], markup=True) == turn
            assert await text.decode(ids) == "So.read_clock{}"
            assert not text.eos_ids & set(ids), "what ends the text also ends a thought, so it cannot end the turn"
            calls = {"read_clock": Subgrammar("json", '{"type": "object"}', "tools")}
            grammar = await text.grammar(
                response_grammar(
                    text.template.tools, calls, None, think=text.template.think_tags, markup=text.template.markup
                )
            )
            await text.aclose()
            nursery.cancel_scope.cancel()
        return grammar

    constraint = Constraint(trio.run(compiled), eos_ids=(2,))
    masks = Masks(500, lambda: encoder.table(500))
    for at, token in enumerate([*ids, 2]):
        allowed = masks.allowed(SESSION, constraint, tuple(ids[:at]), ())
        assert allowed[token]
        assert not allowed[1]


@pytest.mark.parametrize(
    "call", ["<{{ 'x' * 500 }}>$name$json", "{{ '$' * 100000 }}$name$json", "$json", "$json by $name"]
)
def test_a_template_with_unusable_calls_gets_its_tools_described(call):
    assert ChatTemplate(made_up(call), {}).notation.tools is None


def test_an_effort_may_open_a_thought_with_other_tags():
    opening = "{% if add_generation_prompt %}<think{{ '_fast' if reasoning_effort == 'low' }}>{% endif %}"
    template = ChatTemplate(TEMPLATES["glm"] + opening, {})
    assert template.effort_tags(template.efforts()) == (("<think_fast>", "</think_fast>"),)
