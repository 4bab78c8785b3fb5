"""Recognises a prompt that quotes a cached chat. This module does no I/O.

After a response, chat apps such as Open WebUI send side requests for a title, tags or follow-up questions. Each wraps
the latest messages in its own instructions, so it shares no prefix with the chat and takes about as much KV memory
again. The result affects only the order of eviction.
"""

from __future__ import annotations

from typing import Final

from meshd.inference.prefix import Prefix
from meshd.inference.schedule import ID_BYTES

# The last 64 tokens of a chat's message are the sample that is searched for in a new prompt.
_SAMPLE_BYTES: Final = 64 * ID_BYTES
# A match counts as a quote only if it is at least this long, and a quoted user message must also have shifted at least
# this far within the prompt. Anything less may be a coincidence.
_MIN_BYTES: Final = 8 * ID_BYTES
# This much is ignored at each end of a message, because those tokens may be tokenized differently within other text.
_EDGE_BYTES: Final = 2 * ID_BYTES
# This much is ignored at the end of a prompt. It holds the chat template's response header, which a quote omits.
_HEADER_BYTES: Final = 12 * ID_BYTES


def quotes(request: Prefix, chat: Prefix) -> bool:
    """Whether the prompt of ``request`` contains the last user message or response of ``chat`` without continuing it."""
    prompt = request.ids[: ID_BYTES * request.schedule.prompt_len]
    chat_prompt = chat.ids[: ID_BYTES * chat.schedule.prompt_len]
    if request.facts != chat.facts or prompt.startswith(chat_prompt[:-_EDGE_BYTES]):
        return False
    response = chat.ids[len(chat_prompt) + _EDGE_BYTES : -_EDGE_BYTES][-_SAMPLE_BYTES:]
    if len(response) >= _MIN_BYTES and response in prompt and response not in chat_prompt:
        return True
    question = chat_prompt[:-_HEADER_BYTES][-_SAMPLE_BYTES:]
    if len(question) < _MIN_BYTES or question not in prompt:
        return False
    # Two chats may contain the same text. A quote differs in that it has other text both before and after it.
    has_moved = abs(prompt.find(question) - chat_prompt.find(question)) >= _MIN_BYTES
    trailing_bytes = len(prompt) - prompt.rfind(question) - len(question)
    return has_moved and trailing_bytes >= _HEADER_BYTES + _MIN_BYTES
