"""Finds where a chat's system prompt prefix ends, and places its cache breakpoints (see `inference/breakpoints.py`).

The prefix is everything before the user's first real message. Chat templates move, join and trim text, so a position is
found with a probe: the conversation is truncated there and rendered, and its tokens are compared with the prompt's. A
probe contains no user input or model output, so the common prefix contains none either.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile, zip_longest
from typing import Any, Final

from meshd.api.attachments.images import RequestImages
from meshd.api.attachments.notes import Notes
from meshd.api.fields import Fields
from meshd.api.parsing.body import EntryModel, chat_prompt
from meshd.api.parsing.presets import is_instruction
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.errors import Busy, CallerError
from meshd.inference.breakpoints import MIN_BREAKPOINT_POSITION, Marks, system_prompt_marks, with_marks
from meshd.inference.schedule import same_ids

AGENT_HEADER: Final = "x-mesh-agent"  # Agents started by `meshd launch` send their name in this header.

# A prompt with fewer tokens than this is not searched for cache breakpoints.
_MIN_PROMPT_TOKENS: Final = 2 * MIN_BREAKPOINT_POSITION
# To find the token position of a point in a conversation, the conversation is cut there, this text is appended, and the
# result is tokenized. No real message starts with this text, so the tokens differ from the real prompt's from exactly
# that point.
_PROBE_SENTINEL: Final = "\N{REFERENCE MARK}\N{DAGGER}"
# This pattern matches the context that coding agents insert into user messages. Only known tags match, because users
# also wrap their own text in tags.
_CONTEXT: Final = re.compile(
    r"\s*+(?:# AGENTS\.md instructions[^\n]*+\s*+(?=<INSTRUCTIONS>))?"
    r"<(system-reminder|environment_context|user_instructions|(?<=\n<)INSTRUCTIONS)>"
)
# The prefix cache gets a breakpoint before this heading in Claude Code's prompt. The git status that follows changes
# often, and may be so long that the regular breakpoints near the end of the system prompt all fall inside it.
_GIT_STATUS: Final = "gitStatus"
_MAX_CONTEXT_BLOCKS: Final = 32  # At most this many blocks of agent-inserted context are recognised in one message.
_EXAMPLES_END: Final = "I switched to a new code base."  # aider's few-shot examples end with this message and a reply.
_MAX_EXAMPLE_MESSAGES: Final = 8  # Only this many messages are searched for the end of the examples.
# After its examples, aider describes the project in turns that start with these phrases.
_PROJECT_TURNS: Final = ("Here are summaries of some files", "Don't try and edit any existing code")

_Message = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Instructions:
    """The length in tokens of a system prompt prefix, and its cache breakpoints."""

    tokens: int = 0
    marks: Marks = ()

    def applied_to(self, request: GenerationRequest, agent: str) -> GenerationRequest:
        """Return the request with these cache breakpoints.

        The prefix may be cached on disk only for an ``agent`` that `meshd launch` started.
        """
        is_kept = bool(agent and self.marks)
        return replace(request, marks=self.marks, instructions=self.tokens if is_kept else 0)


async def find_instructions(fields: Fields, owner: EntryModel, prompt: Sequence[int], agent: str) -> Instructions:
    """Return the system prompt prefix of a valid chat request, or an empty result if the prefix is short."""
    if len(prompt) < _MIN_PROMPT_TOKENS:
        return Instructions()
    messages = fields.get("messages")
    before, context = _before_user_input(messages, agent)
    size_bytes = len("".join((owner.preset.system, *map(_text, before), context)).encode())
    if size_bytes < MIN_BREAKPOINT_POSITION and not fields.get("tools"):
        return Instructions()
    ids = pack_ids(list(prompt))
    owner = replace(owner, pictures=RequestImages())

    async def shared(probe: list[_Message]) -> int:
        try:
            rendered = await chat_prompt(fields.replaced({"messages": probe, "truncate": False}), owner, Notes())
        except (CallerError, Busy):
            # Ignore the failure. The request is still valid, and only loses a cache breakpoint.
            return 0
        return same_ids(ids, pack_ids(list(rendered)))

    end = await shared([*before, _cut_off("user", context)])
    marks = system_prompt_marks(end)
    is_first_turn = all(message["role"] != "assistant" for message in messages[len(before) :])
    # These cache breakpoints are computed only for a conversation's first turn. Later turns reuse the cache entries
    # that the first turn created.
    if is_first_turn and fields.get("tools"):
        for probe in _inner_probes(before, context):
            marks = with_marks(marks, min(end, await shared(probe)))
    return Instructions(end, marks)


def _before_user_input(messages: Sequence[_Message], agent: str) -> tuple[Sequence[_Message], str]:
    """Return the messages before the user's first real input, and any context that an agent prepended to that input.

    Every chat has some user input. If all messages look like a system prompt, the last one is treated as that input.
    """
    first = _after_synthetic_turns(messages) if agent == "aider" else 0
    turns = [at for at in range(first, len(messages)) if not is_instruction(messages[at])]
    for at, following in zip_longest(turns, turns[1:]):
        message = messages[at]
        text = _text(message) if message["role"] == "user" else ""
        end = _context_end(text)
        is_all_context = end > 0 and not text[end:].strip() and None not in _parts(message)
        if not is_all_context:
            return messages[:at], text[:end]
        if following is None or messages[following]["role"] != "user":
            return messages[:at], ""
    return messages[:-1], ""


def _after_synthetic_turns(messages: Sequence[_Message]) -> int:
    """Return the index of the first message after aider's examples and its turns about the project."""
    ends = (
        at + 2
        for at, message in enumerate(messages[:_MAX_EXAMPLE_MESSAGES])
        if _text(message).startswith(_EXAMPLES_END)
    )
    end = next(ends, int(is_instruction(messages[0])))
    for opening in _PROJECT_TURNS:
        if end < len(messages) and _text(messages[end]).startswith(opening):
            end += 2
    return end if end < len(messages) else 0


def _context_end(text: str) -> int:
    """Return the length of the agent-inserted context at the start of a user message."""
    end = 0
    for _ in range(_MAX_CONTEXT_BLOCKS):
        opening = _CONTEXT.match(text, end)
        if opening is None:
            break
        closing = f"</{opening[1]}>"
        closed_at = text.find(closing, opening.end())
        if closed_at < 0:
            break
        end = closed_at + len(closing)
    return end


def _inner_probes(before: Sequence[_Message], context: str) -> list[list[_Message]]:
    """Return truncated conversations whose ends mark additional cache breakpoints inside the system prompt prefix.

    They end at the first user turn, at the git status, and at both ends of the system prompt, where templates insert
    tool definitions.
    """
    system = list(takewhile(is_instruction, before))
    question = _cut_off("user")
    probes = [[*system, question]] if context or len(system) < len(before) else []
    if _GIT_STATUS in context:
        probes.append([*before, _cut_off("user", context.partition(_GIT_STATUS)[0])])
    if system:
        *earlier, last = system
        probes.append([_cut_off(system[0]["role"]), question])
        probes.append([*earlier, _cut_off(last["role"], _text(last)), question])
    return probes


def _cut_off(role: str, text: str = "") -> _Message:
    return {"role": role, "content": text + _PROBE_SENTINEL}


def _text(message: _Message) -> str:
    """Return a message's text up to its first attachment."""
    return "\n".join(part or "" for part in takewhile(lambda part: part is not None, _parts(message)))


def _parts(message: _Message) -> list[str | None]:
    """Return the text of each content part of a message, or None for a part that is not text."""
    content = message.get("content")
    parts = content if isinstance(content, list) else [content]
    texts = (part.get("text") if isinstance(part, dict) else part for part in parts)
    return [text if isinstance(text, str) else None for text in texts]
