"""Drops the oldest turns of a conversation that is too long, as Ollama does. This module does no I/O.

System prompts and the last user message are always kept, and a tool result is dropped together with its call. Dropping
a turn changes the start of the prompt, which forces a full prefill. Turns are therefore dropped in large steps, whose
positions depend only on the dropped turns. Later requests are truncated at the same position on any node, and hit the
prefix cache.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from meshd.api.fields import Fields
from meshd.api.parsing.parameters import MAX_TOKENS, THINKING_BUDGET, read_max_tokens, will_think
from meshd.api.parsing.presets import is_instruction
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import ChatMessage

OLDEST_TURNS: Final = "messages.oldest"  # ``X-Mesh-Ignored`` reports dropped turns under this name.

# To decide where to truncate a long conversation, its turns are divided into groups of this size. Only one group has to
# be tokenized for that decision.
_GROUP_TURNS: Final = 64
# A conversation that is too long loses at least this many old turns at a time, if possible. Each truncation changes the
# start of the prompt and so causes a prefix cache miss.
_STEP_TURNS: Final = 6


def reserved_response_tokens(fields: Fields, template: TemplateFacts, context: int) -> int:
    """Return the number of tokens to reserve for the response when truncating, at most half of the context.

    This is the request's token limit if it has one. The default is an eighth of the context. A reasoning model also
    gets its thinking budget, or else another quarter.
    """
    wanted = read_max_tokens(fields, "max_completion_tokens", "max_tokens")
    if wanted is None or wanted == MAX_TOKENS:
        wanted = context // 8
        if will_think(fields, template):
            wanted += fields.get(THINKING_BUDGET) or context // 4
    return max(1, min(wanted, context // 2))


def turn_starts(messages: Sequence[ChatMessage]) -> list[int]:
    """Return the ascending message indexes at which the conversation may be cut. There is at least one."""
    question = _last_user_index(messages)
    starts = [
        at
        for at, message in enumerate(messages)
        if message["role"] == "user" or (at > question and message["role"] == "assistant" and "tool_calls" in message)
    ]
    return starts or [0]


def turn_group(first_fitting: int, last: int) -> range:
    """Return the indexes of the group of turns that contains the turn ``first_fitting``.

    `first_kept_turn` needs the token counts of these turns.
    """
    start = first_fitting - first_fitting % _GROUP_TURNS
    return range(start, min(start + _GROUP_TURNS, last))


def turn_text(turn: Sequence[ChatMessage]) -> str:
    """Return the text that leaves the prompt when these messages are dropped, without the chat template's markup."""
    dropped = (message for message in turn if not is_instruction(message))
    return "\n".join(message["content"] + str(message.get("tool_calls", "")) for message in dropped)


def first_kept_turn(first_fitting: int, last: int, turn_tokens: Sequence[int], budget: int) -> int:
    """Return the index of the first turn to keep when a conversation is truncated.

    The turns from ``first_fitting`` to ``last`` fit in ``budget`` tokens. ``turn_tokens`` holds the token count of each
    turn in the `turn_group`. At least a third of the earlier turns that fit are kept, so fewer turns are dropped at a
    time if the system prompt or images fill most of the context.
    """
    group_start = turn_group(first_fitting, last).start
    latest = last - math.ceil((last - first_fitting) / 3)
    while budget:
        for offset in _step_offsets(turn_tokens, budget):
            if first_fitting <= group_start + offset <= latest:
                return group_start + offset
        budget //= 2
    return first_fitting


def _step_offsets(turn_tokens: Sequence[int], budget: int) -> Iterator[int]:
    """Yield the offsets within a group of turns at which the conversation may be truncated.

    Consecutive offsets are about a quarter to a half of ``budget`` tokens apart.
    """
    start = 0
    yield start
    for end in range(1, len(turn_tokens) + 1):
        enough_tokens = budget // 4 if end - start >= _STEP_TURNS else budget // 2
        if sum(turn_tokens[start:end]) >= enough_tokens or end == _GROUP_TURNS:
            start = end
            yield start


def from_cut(messages: Sequence[ChatMessage], cut: int) -> list[ChatMessage]:
    """Drop the messages before the index ``cut``, except for system prompts and the last user message."""
    question = _last_user_index(messages)
    return [message for at, message in enumerate(messages) if at >= cut or at == question or is_instruction(message)]


def _last_user_index(messages: Sequence[ChatMessage]) -> int:
    return max((at for at, message in enumerate(messages) if message["role"] == "user"), default=-1)
