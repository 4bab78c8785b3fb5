"""Where a prompt's instructions end, in every dialect."""

from dataclasses import replace

import pytest

from meshd.inference.breakpoints import system_prompt_marks
from tests.api.generation.openai_client import official
from tests.api.rig import SPEC, Rig

SYSTEM = "Be brief. " * 60
QUESTION = "Why is the sky blue?"
REMINDER = f"<system-reminder>\n{'It is Monday. ' * 10}gitStatus:{' M a.py' * 10}</system-reminder>"
NOTES = "# AGENTS.md instructions for /home\n\n<INSTRUCTIONS>\nUse tabs.\n</INSTRUCTIONS>"
FOLDER = "<environment_context><cwd>/home</cwd></environment_context>"
TAGGED = f"<user_instructions>{QUESTION}</user_instructions>"
CHAT = "/chat/completions"


def user(*texts, kind="text"):
    return {"role": "user", "content": [{"type": kind, "text": text} for text in texts]}


def chat(*messages, system=SYSTEM):
    return {"messages": [{"role": "system", "content": system}, *messages]}


def asked(path, body, agent="claude"):
    """The request that the chain gets."""
    rig = Rig(spec=replace(SPEC, context=8192))
    with official(rig) as api:
        headers = {"X-Mesh-Agent": agent} if agent else {}
        api.post(path, cast_to=object, body={"model": "tiny", **body}, options={"headers": headers})
    return rig.chain.requests[0]


OK = {"role": "assistant", "content": "Ok."}
EXAMPLES = (user("Add two."), OK, user("I switched to a new code base."), OK)
CODEX = [user(NOTES, FOLDER, kind="input_text"), user(QUESTION, kind="input_text")]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body", "agent", "rest"),
    [
        (CHAT, chat(user(QUESTION)), "opencode", QUESTION),
        (CHAT, chat(user(QUESTION), OK, user(REMINDER, "And?")), "opencode", QUESTION),
        (CHAT, chat(user(f"<task>{QUESTION}</task> Go.")), "opencode", "<task>"),
        (CHAT, chat(user(f"<system-reminder>{QUESTION}")), "claude", "<system-reminder>"),
        (CHAT, chat(user(TAGGED)), "opencode", TAGGED),
        (CHAT, chat(user(FOLDER), user(TAGGED), OK, user("And?")), "codex", TAGGED),
        (CHAT, chat(OK, user(QUESTION)), "opencode", "assistant: Ok."),
        (CHAT, chat(*EXAMPLES, user(QUESTION)), "aider", QUESTION),
        (CHAT, chat(*EXAMPLES, user("Here are summaries of some files."), OK, user(QUESTION)), "aider", QUESTION),
        (CHAT, chat(user("Here are summaries of some files.")), "aider", "Here are"),
        (CHAT, chat(*EXAMPLES, user(QUESTION)), "codex", "Add two."),
        (
            "/messages",
            {"system": SYSTEM, "messages": [user(REMINDER, REMINDER, QUESTION, REMINDER)]},
            "claude",
            QUESTION,
        ),
        ("/responses", {"instructions": SYSTEM, "input": CODEX}, "codex", QUESTION),
    ],
)
def test_instructions_end_before_the_first_question_or_answer(path, body, agent, rest):
    launched = asked(path, body, agent)
    assert bytes(launched.prompt[launched.instructions :]).decode().lstrip().startswith(rest)
    assert launched.marks == (launched.instructions // 64 * 64,)
    plain = asked(path, body, agent="")
    assert (plain.prompt, plain.instructions, len(plain.marks)) == (launched.prompt, 0, 1)


def test_tools_have_a_mark_on_each_side_and_gits_status_has_one():
    tool = {"type": "function", "function": {"name": "look", "description": "It looks. " * 30}}
    request = asked(CHAT, chat(user(REMINDER, QUESTION)) | {"tools": [tool]})
    text = bytes(request.prompt).decode()
    places = text.index(SYSTEM) + len(SYSTEM), text.index(REMINDER), text.index("gitStatus"), text.index(QUESTION) - 1
    assert request.marks == tuple(place // 64 * 64 for place in places)


def test_a_system_text_that_stands_alone_is_a_question():
    assert asked(CHAT, chat(system=QUESTION * 40)).instructions == 0


def test_short_instructions_get_no_mark():
    request = asked(CHAT, chat(user(QUESTION * 40), system="Be brief."))
    assert (request.marks, request.instructions) == ((), 0)


def test_a_prompt_that_parts_near_the_end_of_long_instructions_finds_a_mark_close_by():
    for end in range(7000, 30_000, 997):
        for same in range(end - end // 25, end, 7):
            assert max(mark for mark in system_prompt_marks(end) if mark <= same) >= 0.97 * same
