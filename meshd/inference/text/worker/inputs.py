"""The tokenizer of an embedding or reranking model, which encodes texts and text pairs.

The ids are exactly those of the model's own tokenizer, so a text that contains ``[SEP]`` gets that token, as in
sentence-transformers. Control tokens are escaped only inside a reranker's template. A long text is tokenized only as
far as needed. Raises ContextLengthExceeded or CallerError.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from meshd.errors import CallerError, ContextLengthExceeded
from meshd.inference.pooling import TokenInput
from meshd.inference.text.messages import EncodeInputs
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.worker.encoder import MAX_UNBROKEN_CHARS
from meshd.inference.text.worker.tokenizer import TextModel
from meshd.models.gguf.embedder import EmbedderSpec

# This matches the placeholders in a reranker's prompt template.
_SLOT: Final = re.compile(r"\{query\}|\{document\}")


class EmbedderText(TextModel):
    """The tokenizer of the embedding or reranking model in ``folder``."""

    def __init__(self, folder: Path, spec: EmbedderSpec) -> None:
        super().__init__(folder)
        self._spec = spec
        self._frame: Sequence[Sequence[int]] = spec.before, spec.between, spec.after
        if spec.template:
            if _SLOT.findall(spec.template) != ["{query}", "{document}"]:
                self.fault = "this reranker's template must have {query} and then {document}, each once"
            self._frame = [self._plain(part) for part in _SLOT.split(spec.template)]

    def find_turn_end(self) -> frozenset[int]:
        return self.eos_ids

    def find_facts(self) -> TemplateFacts:
        return TemplateFacts(fault="this model does not chat: it embeds or reranks texts")

    def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        """Return the token ids that are embedded for a text."""
        del special
        return [*self._spec.before, *self._ids(self._prepared(text, self._spec.prompt), limit), *self._spec.after]

    def inputs(self, ask: EncodeInputs) -> list[TokenInput]:
        """Tokenize each text of a request, paired with the query if there is one."""
        numbered = [(f"{ask.param}[{at}]", text) for at, text in enumerate(ask.texts, ask.first)]
        if ask.query is None:
            return [self._single(text, param, ask) for param, text in numbered]
        query = self._beginning(self._prepared(ask.query, self._spec.prompt), ask.limit, "query")
        return [self._pair(query, text, param, ask) for param, text in numbered]

    def _single(self, text: str, param: str, ask: EncodeInputs) -> TokenInput:
        before, after = self._spec.before, self._spec.after
        free_tokens = ask.limit - len(before) - len(after)
        ids = self._beginning(self._prepared(text, self._spec.prompt), free_tokens, param)
        if free_tokens < 1 or (len(ids) > free_tokens and not ask.truncate):
            raise _too_long(param, ask.limit)
        return _packed([*before, *ids[:free_tokens], *after], 0, param)

    def _pair(self, query: list[int], text: str, param: str, ask: EncodeInputs) -> TokenInput:
        before, between, after = self._frame
        free_tokens = ask.limit - sum(map(len, self._frame))
        document = self._beginning(self._prepared(text), ask.limit, param)
        if free_tokens < 2 or (len(query) + len(document) > free_tokens and not ask.truncate):
            raise _too_long(f"the query with {param}", ask.limit, param)
        # The filled template is tokenized as a whole, because a token may span the edge of a text.
        if self._spec.template and len(query) + len(document) <= free_tokens:
            texts = iter((self._prepared(ask.query or ""), self._prepared(text)))
            whole = self._ids(_SLOT.sub(lambda _slot: next(texts), self._spec.template))
            if len(whole) <= ask.limit:
                return _packed(whole, 0, param)
        kept_query, kept_document = longest_first(len(query), len(document), free_tokens)
        first = [*before, *query[:kept_query], *between]
        return _packed([*first, *document[:kept_document], *after], len(first), param)

    def _prepared(self, text: str, prompt: str = "") -> str:
        text = (prompt + text).lower() if self._spec.lowercase else prompt + text
        return self._masked(text) if self._spec.template else text

    def _beginning(self, text: str, wanted: int, param: str) -> list[int]:
        """Tokenize as little of ``text`` as is needed to tell whether it has more than ``wanted`` tokens.

        Returns the ids of its first chunk if those already exceed ``wanted``, and otherwise the ids of the whole text.
        """
        _, end = next(self._pieces(text[:MAX_UNBROKEN_CHARS], param), (0, 0))
        ids = self._ids(text[:end], param=param)
        return ids if len(ids) > wanted or end == len(text) else self._ids(text, param=param)


def longest_first(first: int, second: int, free_tokens: int) -> tuple[int, int]:
    """Return the lengths to which two texts must be truncated to fit in ``free_tokens`` together.

    The longer text is truncated first, as in transformers.
    """
    if first + second <= free_tokens:
        return first, second
    shorter = min(first, second, free_tokens // 2)
    return (shorter, free_tokens - shorter) if first <= second else (free_tokens - shorter, shorter)


def _packed(ids: Sequence[int], second: int, param: str) -> TokenInput:
    if not ids:
        raise CallerError(f"{param} is empty, and this model needs at least one token", param=param)
    return TokenInput(struct.pack(f"<{len(ids)}i", *ids), second)


def _too_long(what: str, limit: int, param: str = "") -> ContextLengthExceeded:
    return ContextLengthExceeded(
        f"the input length exceeds the context length: {what} has more than {limit} tokens."
        ' Send shorter texts, or "truncate": true to have them cut',
        param=param or what,
    )
