"""Dropping the oldest turns of a conversation that is too long, as Ollama does. Pure.

Instructions and the last question always stay, and a tool's result goes with its call. Turns go in steps whose places depend only
on the beginning of the conversation. So the next turns mostly begin alike, and find their prompt cached.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.api.fields import Fields
from meshd.api.parsing.parameters import MAX_TOKENS, THINKING_BUDGET, read_max_tokens, will_think
from meshd.api.parsing.presets import is_instruction
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import ChatMessage

OLDEST_TURNS: Final = "messages.oldest"  # their name in ``X-Mesh-Ignored``


def answer_space(fields: Fields, template: TemplateFacts, context: int) -> int:
    """Return the tokens that a shortened conversation leaves free for its answer: at most half of the context.

    That is the request's limit. Without one it is an eighth, and for reasoning its budget or else a quarter more.
    """
    wanted = read_max_tokens(fields, "max_completion_tokens", "max_tokens")
    if wanted is None or wanted == MAX_TOKENS:
        wanted = context // 8
        if will_think(fields, template):
            wanted += fields.get(THINKING_BUDGET) or context // 4
    return max(1, min(wanted, context // 2))


def cuts(messages: Sequence[ChatMessage], step: int) -> list[int]:
    """Return the ascending message indexes at which old turns may be cut off, about ``step`` characters apart.

    The last keeps the least.
    """
    question = _last_question(messages)
    found, size, due, latest = [], 0, step, 0
    for at, message in enumerate(messages):
        if message["role"] == "user" or (at > question and message["role"] == "assistant" and "tool_calls" in message):
            latest = at
            if size >= due:
                found.append(at)
                due = size + step
        size += len(message["content"]) + len(str(message.get("tool_calls", "")))
    return sorted({*found, max(question, 0), latest} - {0})


def from_cut(messages: Sequence[ChatMessage], cut: int) -> list[ChatMessage]:
    """Return the messages that stay when the conversation is cut at ``cut``."""
    question = _last_question(messages)
    return [message for at, message in enumerate(messages) if at >= cut or at == question or is_instruction(message)]


def _last_question(messages: Sequence[ChatMessage]) -> int:
    return max((at for at, message in enumerate(messages) if message["role"] == "user"), default=-1)
