"""The `Text` interface (tokenizer and chat template), and its implementation for the synthetic test model."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from meshd.errors import CallerError, ContextLengthExceeded
from meshd.inference.text.grammar import Grammar
from meshd.inference.text.tool_formats import THINK_TAGS, ToolFormat
from meshd.inference.text.turns import TurnMarks

# These are the reasoning effort levels, from lowest to highest.
EFFORTS: Final = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_EFFORT_VARIABLE: Final = re.compile(r"(reasoning|thinking)_(effort|strength|level)")


@dataclass(frozen=True, slots=True)
class TemplateFacts:
    """The capabilities of a chat template.

    - ``variables`` are the variables that it reads besides the messages, and ``efforts`` the reasoning efforts that it
      accepts.
    - ``thinks`` means that responses may contain reasoning between ``think_tags``. ``effort_tags`` replace those tags
      if the prompt opens them.
    - ``tools`` is its tool-call format, if any. ``call_end_ids`` are additional end tokens for a response that may call
      tools.
    - ``fault`` explains why the model cannot chat at all. ``warning`` reports a lesser problem to the owner.
    - ``markup`` holds the ids and texts of the format's control tokens, in addition to those in `MARKUP`.
    """

    variables: frozenset[str] = frozenset()
    efforts: frozenset[str] = frozenset()
    thinks: bool = False
    think_tags: tuple[str, str] = THINK_TAGS[0]
    tools: ToolFormat | None = None
    call_end_ids: frozenset[int] = frozenset()
    fault: str = ""
    warning: str = ""
    turns: TurnMarks = field(default_factory=TurnMarks)
    infills: bool = False  # If set, the vocabulary has fill-in-the-middle tokens for `Text.infill`.
    effort_tags: tuple[tuple[str, str], ...] = ()
    markup: tuple[tuple[int, str], ...] = ()
    is_missing: bool = False  # If set, this is a base model without a chat template.

    def effort_variables(self, effort: str) -> dict[str, str]:
        """Return the variables that pass a reasoning effort to this template. Templates differ in what they call it."""
        return dict.fromkeys(filter(_EFFORT_VARIABLE.fullmatch, self.variables), effort)


class Compiler(Protocol):
    """The interface for compiling grammars, which is the part of `Text` that needs no model."""

    async def grammar(self, grammar: Grammar) -> bytes:
        """Check and compile a grammar for `Constraint`. Raises GrammarFailed."""
        ...

    async def aclose(self) -> None: ...


class Text(Compiler, Protocol):
    """The interface to a model's tokenizer and chat template.

    Calls raise CallerError for invalid messages, and EngineFailed if the text worker has crashed. If a text has far
    more tokens than ``limit``, tokenization stops early and raises ContextLengthExceeded. That check is approximate, so
    a call may still return more than ``limit`` ids.
    """

    @property
    def eos_ids(self) -> frozenset[int]:
        """The ids that end a response, collected from the config, the generation config and the tokenizer."""
        ...

    @property
    def template(self) -> TemplateFacts: ...

    @property
    def sampling(self) -> Mapping[str, int | float]:
        """The default sampling parameters from the model's generation config. They have not been validated."""
        ...

    async def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        """Tokenize raw text, with a BOS token if the tokenizer adds one. Control tokens are parsed only if ``special`` is set."""
        ...

    async def infill(self, prefix: str, suffix: str, *, limit: int | None = None) -> list[int]:
        """Return the ids of a fill-in-the-middle prompt for the text between ``prefix`` and ``suffix``.

        `eos_ids` includes the tokens that end such a response. Raises CallerError if the model has no
        fill-in-the-middle tokens.
        """
        ...

    async def chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any] | None = None,
        *,
        continue_final: bool = False,
        limit: int | None = None,
        verbatim: Mapping[str, Sequence[int]] | None = None,
    ) -> list[int]:
        """Render ``messages`` and ``variables`` with the chat template, and return the token ids.

        Message text is never parsed as control tokens, and none of it is lost. With ``continue_final``, a final
        assistant message stays open unless it calls tools. ``verbatim`` maps placeholder words to the ids that replace
        them, such as those of an image.
        """
        ...

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        """Return the text of token ids. An incomplete character at the end becomes U+FFFD.

        Control tokens are omitted, except that ``markup`` keeps those of tool calls and reasoning.
        """
        ...

    def hidden_text(self, token: int, *, markup: bool = False) -> str:
        """Return the text of a control token that `decode` omits, or an empty string for any other token."""
        ...

    async def piece(self, token: int) -> bytes:
        """The bytes of one token, which may be part of a character."""
        ...


async def encode_piece(text: Text, piece: str, *, special: bool = False) -> list[int]:
    """Tokenize a fragment of a prompt, without the tokens that the tokenizer adds to every text."""
    added = await text.encode("")
    return [token for token in await text.encode(piece, special=special) if token not in added]


def too_long(tokens: int, limit: int, param: str) -> ContextLengthExceeded:
    """Return the error for a prompt whose first ``tokens`` tokens already exceed the context ``limit``."""
    return ContextLengthExceeded(
        f"the prompt has more than {tokens} tokens and the model a context of {limit}. {ContextLengthExceeded.cure}",
        param=param,
    )


def no_infill() -> CallerError:
    """Return the error for a model that has no markers for fill-in-the-middle."""
    return CallerError("this model has no markers for fill-in-the-middle, so it cannot take a suffix", param="suffix")


# --- the synthetic test model -----------------------------------------------------------------------------------------
# Each UTF-8 byte is one token, and the template only lists roles and contents. The head emits 32..126, so output is
# ASCII. There are no BOS or EOS tokens, so a message cannot inject one. A message without a text role and content
# raises CallerError.


class HashText:
    """The tokenizer of the synthetic test model, whose token ids are bytes."""

    def __init__(self, compiler: Compiler) -> None:
        self._compiler = compiler

    @property
    def eos_ids(self) -> frozenset[int]:
        return frozenset()

    @property
    def template(self) -> TemplateFacts:
        return TemplateFacts(turns=TurnMarks((tuple(b"\nassistant: "),), end_ids=frozenset(b"\n")))

    @property
    def sampling(self) -> Mapping[str, int | float]:
        return {}

    async def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        del special  # This tokenizer has no control tokens.
        return _byte_ids(text, limit, "prompt")

    async def infill(self, prefix: str, suffix: str, *, limit: int | None = None) -> list[int]:
        del prefix, suffix, limit
        raise no_infill()

    async def chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any] | None = None,
        *,
        continue_final: bool = False,
        limit: int | None = None,
        verbatim: Mapping[str, Sequence[int]] | None = None,
    ) -> list[int]:
        del variables, verbatim  # This template reads no variables, and the model does not support images.
        lines = []
        for index, message in enumerate(messages):
            role, content = message.get("role"), message.get("content")
            if not isinstance(role, str) or not isinstance(content, str):
                raise CallerError(f"messages[{index}] needs a role and a content, both text", param="messages")
            lines.append(f"{'system' if role == 'developer' else role}: {content}\n")
        text = "".join(lines)
        continued = continue_final and text and messages[-1]["role"] == "assistant"
        return _byte_ids(text[:-1] if continued else f"{text}assistant: ", limit, "messages")

    async def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        del markup  # This tokenizer has no control tokens.
        return bytes(i for i in ids if 0 <= i < 256).decode(errors="replace")

    def hidden_text(self, token: int, *, markup: bool = False) -> str:
        del token, markup  # This tokenizer has no control tokens.
        return ""

    async def piece(self, token: int) -> bytes:
        return bytes([token])

    async def grammar(self, grammar: Grammar) -> bytes:
        return await self._compiler.grammar(grammar)

    async def aclose(self) -> None:
        await self._compiler.aclose()


def _byte_ids(text: str, limit: int | None, param: str) -> list[int]:
    if limit is not None and len(text) > 8 * limit:
        raise too_long(8 * limit, limit, param)
    return list(text.encode())
