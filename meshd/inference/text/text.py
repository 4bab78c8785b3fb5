"""The `Text` contract (tokenizer and chat template), and its byte-level implementation for the hash model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from meshd.errors import CallerError
from meshd.inference.masks import compile_grammar
from meshd.inference.text.grammar import AnswerGrammar
from meshd.inference.text.tool_formats import THINK_TAGS, ToolFormat


@dataclass(frozen=True, slots=True)
class TemplateFacts:
    """A chat template's capabilities: ``variables`` that it reads beside the messages, and the values of ``reasoning_effort``
    that it accepts. ``thinks``: answers may hold reasoning between ``think_tags``. ``tools``: the format of its tool calls,
    if it renders tools in a known one. ``call_end_ids`` also end an answer that may call tools."""

    variables: frozenset[str] = frozenset()
    efforts: frozenset[str] = frozenset()
    thinks: bool = False
    think_tags: tuple[str, str] = THINK_TAGS[0]
    tools: ToolFormat | None = None
    call_end_ids: frozenset[int] = frozenset()


class Text(Protocol):
    """A tokenizer and a chat template. Calls may raise CallerError (bad messages) or EngineFailed (the worker died)."""

    @property
    def eos_ids(self) -> frozenset[int]:
        """Ids that end an answer: the config's, the generation config's and the tokenizer's own."""
        ...

    @property
    def template(self) -> TemplateFacts: ...

    @property
    def sampling(self) -> Mapping[str, int | float]:
        """The sampling parameters in the model's generation config, unchecked."""
        ...

    async def encode(self, text: str, *, special: bool = False) -> list[int]:
        """Ids of raw text, with the begin token where the tokenizer adds one. ``special`` False: text never becomes
        a control token."""
        ...

    async def chat(
        self, messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any] | None = None
    ) -> list[int]:
        """Ids of messages through the template, which sees ``variables`` too. Their text never becomes control tokens. The role
        ``developer`` is ``system`` to a template that does not know it."""
        ...

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        """Text of ids; an incomplete character at the end is U+FFFD. Control tokens are left out; with ``markup``, those of tool
        calls and reasoning are kept."""
        ...

    async def piece(self, token: int) -> bytes:
        """The bytes of one token, which may be part of a character."""
        ...

    async def grammar(self, grammar: AnswerGrammar) -> bytes:
        """Check and compile a grammar for `Constraint`. Raises GrammarFailed."""
        ...

    async def aclose(self) -> None: ...


# --- the rehearsal model ----------------------------------------------------------------------------------------------
# One id per UTF-8 byte, and a template that only lists roles and contents. The head emits 32..126, so output is ASCII. There are
# no begin or end tokens, so a message cannot inject one. A message without a text role and content raises CallerError.


class HashText:
    """Bytes as token ids."""

    @property
    def eos_ids(self) -> frozenset[int]:
        return frozenset()

    @property
    def template(self) -> TemplateFacts:
        return TemplateFacts()

    @property
    def sampling(self) -> Mapping[str, int | float]:
        return {}

    async def encode(self, text: str, *, special: bool = False) -> list[int]:  # noqa: ARG002 - the contract's; there are none
        return list(text.encode())

    async def chat(
        self, messages: Sequence[Mapping[str, Any]], variables: Mapping[str, Any] | None = None
    ) -> list[int]:
        del variables  # none are read
        lines = []
        for index, message in enumerate(messages):
            role, content = message.get("role"), message.get("content")
            if not isinstance(role, str) or not isinstance(content, str):
                raise CallerError(f"messages[{index}] needs a role and a content, both text", param="messages")
            lines.append(f"{'system' if role == 'developer' else role}: {content}\n")
        return list("".join([*lines, "assistant: "]).encode())

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        del markup  # there are no control tokens
        return bytes(i for i in ids if 0 <= i < 256).decode(errors="replace")

    async def piece(self, token: int) -> bytes:
        return bytes([token])

    async def grammar(self, grammar: AnswerGrammar) -> bytes:
        return compile_grammar(grammar)

    async def aclose(self) -> None:
        """Nothing to stop."""
