"""Other spellings of earlier text, for prompt lookup.

An agent shows a file with line numbers. The model writes it without them, and often as a JSON string in a tool call. Those are
other tokens, so the text is changed in the same ways and tokenized again.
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

MOST_TOKENS: Final = 32_768  # the latest
BLOCK_TOKENS: Final = 2048  # at a time, so that neither the daemon's loop nor another prompt waits long
# Some templates show a tool's result as a JSON string, so a line may also begin behind an escaped line break.
_LINE_NUMBER: Final = re.compile(r"(^|\n|\\n) {0,8}L?\d{1,6}(?:\t|\\t|\u2192|\u2502| ?\| ?|: ?)")


async def respell(text: Text, ids: Sequence[int], add: Callable[[Sequence[int]], None], over: trio.Event) -> None:
    """Call ``add`` with the tokens of ``ids`` without line numbers, and with those of the same text as a JSON string.

    A tokenizer that is busy or gone costs only guesses. Once the answer is ``over``, it is left to the next prompts.
    """
    unnumbered = array("I")
    escaped = array("I")
    with suppress(MeshdError):
        for start in range(max(0, len(ids) - MOST_TOKENS), len(ids), BLOCK_TOKENS):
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
