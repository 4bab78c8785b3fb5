"""A text side of bytes: ids 0..255 are UTF-8 bytes, 256 ends an answer, and it can be counted on to be exact."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from meshd.inference.text.grammar import Grammar
from meshd.inference.text.text import TemplateFacts, too_long
from meshd.inference.worker.decoding.masks import compile_grammar

EOS = 256
VOCAB = 257
TURN = 257  # a control token, for models with a larger vocabulary


class ByteText:
    """``template``: what it can be asked for; its variables are written in front of the messages. ``opening``: what it writes at
    the end, for the answer to begin in."""

    def __init__(self, template: TemplateFacts | None = None, *, opening: str = "") -> None:
        self.longest = 0  # the longest text that was to be encoded
        self.template = template or TemplateFacts()
        self.opening = opening
        self.sampling: dict[str, float] = {}

    @property
    def eos_ids(self) -> frozenset[int]:
        return frozenset({EOS})

    async def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        if limit is not None and len(text) > 8 * limit:
            raise too_long(8 * limit, limit, "prompt")
        self.longest = max(self.longest, len(text))
        return list(text.encode())

    async def infill(self, prefix: str, suffix: str, *, limit: int | None = None) -> list[int]:
        return await self.encode(f"<PRE>{prefix}<SUF>{suffix}<MID>", limit=limit)

    async def chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any] | None = None,
        *,
        continue_final: bool = False,
        limit: int | None = None,
    ) -> list[int]:
        text = "".join(f"{name}={value}\n" for name, value in sorted((variables or {}).items()))
        for message in messages:
            role = "system" if message["role"] == "developer" else message["role"]
            text += f"{role}: {message['content']}\n"
        if limit is not None and len(text) > 8 * limit:
            raise too_long(8 * limit, limit, "messages")
        if continue_final and messages[-1]["role"] == "assistant":
            return list(text[:-1].encode())
        return list(f"{text}assistant: {self.opening}".encode())

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        return bytes(i for i in ids if i < 256).decode(errors="replace")

    def hidden_text(self, token: int, *, markup: bool = False) -> str:
        return "<|turn|>" if token == TURN else ""

    async def piece(self, token: int) -> bytes:
        return bytes([token])

    async def grammar(self, grammar: Grammar) -> bytes:
        return compile_grammar(grammar)

    async def aclose(self) -> None: ...
