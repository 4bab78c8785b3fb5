"""No message is lost on its way into a prompt, and a prompt's beginning stays the same from turn to turn.

Each template here has one habit of a real family, written in our own words.
"""

from __future__ import annotations

import functools
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.errors import CallerError
from meshd.inference.text.worker.template import ChatTemplate
from tests.devices.supplies.cache import llama_source

CALLS = "{% for c in m.tool_calls or [] %}<call>{{ c.function | tojson }}{% endfor %}"
TURN = "<{{ m.role }}>{{ m.content }}" + CALLS + "</>"
PROMPT = "{% if add_generation_prompt %}<assistant>{% endif %}"


def each(body, before=""):
    return before + "{% for m in messages %}" + body + "{% endfor %}" + PROMPT


def refuse(condition):
    return "{% if " + condition + " %}{{ raise_exception('no') }}{% endif %}"


def only(condition, body=TURN):
    return "{% if " + condition + " %}" + body + "{% endif %}"


ALTERNATING = (
    "{% set n = namespace(turn=0) %}{% for m in messages if m.role in ('user', 'assistant') and not m.tool_calls %}"
    + refuse("(m.role == 'user') != (n.turn % 2 == 0)")
    + "{% set n.turn = n.turn + 1 %}{% endfor %}"
)
LATER_ANSWER = "messages[loop.index:] | selectattr('role', 'eq', 'assistant') | rejectattr('tool_calls') | list"
LATER_QUESTION = "messages[loop.index:] | selectattr('role', 'in', QUESTIONS) | list"
THINKING = only(f"m.reasoning_content and not {LATER_QUESTION}", "<thought>{{ m.reasoning_content }}") + TURN
TEMPLATES = {
    "shows all": each(TURN),
    "skips later instructions": each(only("loop.first or m.role not in ('system', 'developer')")),
    "names the developer in its prose": each(only("m.role != 'developer'"), "Obey the developer."),
    "moves instructions to the top": each(only("m.role != 'system'"), each(only("m.role == 'system'"))),
    "keeps the last instruction": each(
        only("m.role != 'system'"), "{{ (messages | selectattr('role', 'eq', 'system') | list or [{}])[-1].content }}"
    ),
    "has no system role": each(
        refuse("(m.role == 'user') != (loop.index0 % 2 == 0)") + "<{{ m.role }}>{{ m.content }}"
    ),
    "alternates around calls": each(refuse("m.role == 'system' and not loop.first") + TURN, ALTERNATING),
    "drops text beside calls": each(only("m.tool_calls", CALLS) + only("not m.tool_calls"), ALTERNATING),
    "refuses empty turns": each(refuse("m.role == 'assistant' and not m.content and not m.tool_calls") + TURN),
    "refuses results without a call": each(
        refuse("m.role == 'tool' and (loop.first or not (loop.previtem.tool_calls or loop.previtem.role == 'tool'))")
        + TURN
    ),
    "knows no results": each(only("m.role != 'tool'", "<{{ m.role }}>{{ m.content }}")),
    "reads parts": each("<{{ m.role }}>{% for p in m.content %}{{ p.text }}{% endfor %}" + CALLS),
    "needs a list of tools": each(
        TURN, "{{ tools | length }}{% for t in tools %}{% endfor %}" + refuse("tools is undefined")
    ),
    "needs reasoning": each(refuse("m.role == 'assistant' and m.reasoning_content is undefined") + TURN),
    "changes its lists": each(TURN + "{% set _ = seen.append(m.pop('role')) %}", "{% set seen = [] %}"),
    "needs a question": each(TURN, refuse("not messages | selectattr('role', 'eq', 'user') | list")),
    "drops thoughts once it has answered": each(
        refuse("m.tool_calls and m.content and m.thinking")
        + only("m.tool_calls", only(f"not {LATER_ANSWER}", "<thought>{{ m.thinking or m.content }}") + CALLS)
        + only("not m.tool_calls")
    ),
    "drops thoughts at a question": each(
        refuse("m.role == 'system' and not loop.first") + THINKING, "{% set QUESTIONS = ['user'] %}"
    ),
    "drops thoughts at instructions too": each(THINKING, "{% set QUESTIONS = ['user', 'system'] %}"),
    "shows instructions with the last question only": each(
        only("loop.last and m.role == 'user' and messages[0].role == 'system'", "{{ messages[0].content }}")
        + only("m.role != 'system'")
    ),
    "shows the last message only": "{{ messages[-1].content }}",
}
UNSTABLE = {  # these change a prompt's beginning by themselves
    "drops thoughts once it has answered",
    "drops thoughts at a question",
    "drops thoughts at instructions too",
    "shows instructions with the last question only",
    "shows the last message only",
}
ROLES = {"s": "system", "d": "developer", "u": "user", "a": "assistant", "t": "tool"}


@functools.cache
def template(name):
    return ChatTemplate(TEMPLATES[name], {})


def talk(letters):
    """``c``: a call. ``C``: one with text and reasoning. ``_``: an empty answer."""
    messages = []
    for at, letter in enumerate(letters):
        message = {"role": ROLES.get(letter, "assistant"), "content": "" if letter in "c_" else f"text{at}."}
        if letter in "cC":
            message["tool_calls"] = [
                {"id": "123456789", "type": "function", "function": {"name": "ls", "arguments": {"dir": f"dir{at}."}}}
            ]
        if letter == "t":
            message |= {"tool_call_id": "123456789", "name": "ls"}
        if letter == "C":
            message["reasoning_content"] = f"thought{at}."
        messages.append(message)
    return messages


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
@settings(max_examples=60, deadline=None)
@given(st.text("sduacCt_", min_size=1, max_size=8), st.booleans())
def test_every_message_is_in_the_prompt(name, letters, continue_final):
    messages = talk(letters)
    text = template(name).render(messages, continue_final=continue_final)
    for at, message in enumerate(messages):
        assert message["content"] in text
        assert "tool_calls" not in message or f"dir{at}." in text
    assert "lighthouse" not in text


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(TEMPLATES.keys() - UNSTABLE))
@settings(max_examples=25, deadline=None)
@given(
    st.text("sd", max_size=3),
    st.lists(
        st.tuples(st.text("sdu", max_size=2), st.sampled_from(["a", "aa", "cta", "CtCta", "ctua", "ctsa"])), max_size=3
    ),
)
def test_the_next_turn_begins_as_the_last_one(name, instructions, turns):
    letters, before = instructions, ""
    for question, answer in [*turns, ("", "")]:
        letters += f"u{question}"
        text = template(name).render(talk(letters))
        assert text.startswith(before)
        before, letters = text[: text.rindex(f"text{len(letters) - 1}.")], letters + answer


@pytest.mark.parametrize(
    ("name", "letters", "text"),
    [
        ("shows all", "sus", "<system>text0.</><user>text1.</><system>text2.</>"),
        ("shows all", "uts", "<user>text0.</><tool>text1.</><system>text2.</>"),
        ("skips later instructions", "ddus", "<system>text0.\n\ntext1.</><user>text2.\n\ntext3.</>"),
        ("names the developer in its prose", "du", "Obey the developer.<system>text0.</><user>text1.</>"),
        ("alternates around calls", "auu", "<user></><assistant>text0.</><user>text1.\n\ntext2.</>"),
    ],
)
def test_a_conversation_changes_no_more_than_its_template_needs(name, letters, text):
    assert template(name).render(talk(letters)) == f"{text}<assistant>"


def assert_late_instructions_cost_nothing(name, chat, **variables):
    """An agent's steps keep as many thoughts with instructions among them as without, and their beginning."""

    def rendered(step, times):
        return chat.render(talk(f"su{step * times}"), variables)

    def keeps_beginning(step):
        before = rendered(step, 2)
        return rendered(step, 3).startswith(before[: before.rindex(f"text{1 + 2 * len(step)}.")])

    def thoughts(step):
        return len(re.findall(r"thought\d+\.", rendered(step, 3)))

    for step in ("Cts", "Ctdd", "Cst", "Ctst"):
        plain = re.sub("[sd]", "", step)
        assert thoughts(step) == thoughts(plain), (name, step)
        assert keeps_beginning(step) or not keeps_beginning(plain), (name, step)


@pytest.mark.parametrize("name", ["drops thoughts at a question", "drops thoughts at instructions too"])
def test_instructions_between_an_agents_steps_cost_no_thought(name):
    assert template(name).render(talk("suCtsCtsCts")).count("<thought>") == 3
    assert_late_instructions_cost_nothing(name, template(name))


@pytest.mark.slow
def test_they_cost_none_with_any_template_of_llama_cpp():
    parameters = {"type": "object", "properties": {"dir": {"type": "string", "description": "Where."}}}
    tools = [{"type": "function", "function": {"name": "ls", "description": "Lists.", "parameters": parameters}}]
    paths = (llama_source() / "models" / "templates").glob("*.jinja")
    chats = sorted(path for path in paths if "tts" not in path.stem and "translate" not in path.stem)
    assert len(chats) >= 70
    for path in chats:
        chat = ChatTemplate(path.read_text(), {"bos_token": "<s>", "eos_token": "</s>"}, of_gguf=True)
        assert_late_instructions_cost_nothing(path.stem, chat, tools=tools)


def test_reasoning_has_the_templates_own_name():
    assert "<thought>thought1.\n\ntext1." in template("drops thoughts once it has answered").render(talk("uCt"))
    parts = "{% for p in m.content %}{% if p.type == 'thinking' %}[{{ p.thinking }}]{% endif %}{{ p.text }}{% endfor %}"
    either = each("{% if m.content is string %}{{ m.content }}{% else %}" + parts + "{% endif %}" + CALLS)
    assert "[thought1.]text1." in ChatTemplate(either, {}).render(talk("uCt"))
    assert "thought" not in ChatTemplate(each("{{ m.content | tojson }}" + CALLS), {}).render(talk("uCt"))


def test_the_assistants_last_message_is_continued():
    trimming = ChatTemplate(each("<{{ m.role }}>{{ m.content | trim }}</>"), {})
    messages = [*talk("u"), {"role": "assistant", "content": "Once upon "}]
    assert trimming.render(messages, continue_final=True) == "<user>text0.</><assistant>Once upon "
    assert trimming.render(messages).endswith("Once upon</><assistant>")
    assert trimming.render(talk("u_"), continue_final=True) == trimming.render(talk("u"))


def test_a_schema_on_which_the_template_fails_is_told_in_words():
    listing = (
        "{% for t in tools or [] %}{% for name, p in t.function.parameters.properties.items() %}"
        "{{ name + ': ' + p.type + ' ' + p.description | default('') + (p.default if p.default is defined else '') }};"
        "{% endfor %}{% endfor %}"
    )
    schemas = {"n": {"type": "integer", "enum": [1, 2], "default": 1}, "s": {"type": "string", "default": "x"}}
    tools = [{"function": {"name": name, "parameters": {"properties": {name: schemas[name]}}}} for name in schemas]
    text = ChatTemplate(each(TURN, listing), {}).render(talk("u"), {"tools": tools})
    assert text.startswith('n: integer JSON Schema: {"enum": [1, 2], "default": 1};s: string x;')


def test_a_variable_that_the_template_refuses_is_told_in_its_words():
    picky = ChatTemplate(each(TURN, "{% if mood == 'bad' %}{{ raise_exception('no bad mood') }}{% endif %}"), {})
    with pytest.raises(CallerError, match="no bad mood"):
        picky.render(talk("su"), {"mood": "bad"})
