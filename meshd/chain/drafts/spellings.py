"""Reformats and retokenizes earlier text, so that prompt lookup finds more matches.

A coding agent shows a file with line numbers, but the model outputs it without them, often as a JSON string in a tool
call. That changes the tokens, so the text is transformed in the same ways and tokenized again.
"""

from __future__ import annotations

import json
import re
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.inference.text.text import Text, encode_piece

MAX_RETOKENIZED_TOKENS: Final = 32_768  # Only this many of the most recent tokens are retokenized.
# Text is retokenized in blocks of this many tokens, so that the event loop and other prompts are not blocked for long.
BLOCK_TOKENS: Final = 2048
# This matches a line number at the start of a line. Some chat templates render a tool result as a JSON string, so a
# line may also start after an escaped newline.
_LINE_NUMBER: Final = re.compile(r"(^|\n|\\n) {0,8}L?\d{1,6}(?:\t|\\t|\u2192|\u2502| ?\| ?|: ?)")


async def respell(text: Text, ids: Sequence[int], add: Callable[[Sequence[int]], None], over: trio.Event) -> None:
    """Call ``add`` with two retokenized variants of ``ids``: without line numbers, and also JSON-escaped.

    Tokenizer errors are ignored, since they only cost drafts. The work stops when ``over`` is set, to free the
    tokenizer.
    """
    unnumbered = array("I")
    escaped = array("I")
    with suppress(MeshdError):
        for start in range(max(0, len(ids) - MAX_RETOKENIZED_TOKENS), len(ids), BLOCK_TOKENS):
            await trio.lowlevel.checkpoint()
            if over.is_set():
                return
            plain, numbers = _LINE_NUMBER.subn(r"\1", await text.decode(ids[start : start + BLOCK_TOKENS]))
            if numbers:
                unnumbered.extend(await encode_piece(text, plain))
            if (quoted := json.dumps(plain, ensure_ascii=False)[1:-1]) != plain:
                escaped.extend(await encode_piece(text, quoted))
    add(unnumbered)
    add(escaped)
