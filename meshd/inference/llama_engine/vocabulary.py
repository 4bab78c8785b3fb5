"""llama.cpp's own tokenizer, for GGUF vocabularies that `models/gguf/tokenizer.py` cannot translate. Runs in the text worker."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from gguf import TokenType
from tokenizers import AddedToken

from meshd.inference.llama_engine.library import Vocabulary
from meshd.models.gguf.writer import write_gguf


class LibraryTokenizer:
    """The subset of `tokenizers.Tokenizer` that `Encoder` calls. Text on each side of ``splitter`` is tokenized separately.
    Raises ModelRefused if the library does not support the vocabulary either."""

    def __init__(self, keys: Mapping[str, Any], splitter: str) -> None:
        self._tokens: list[str] = keys["tokenizer.ggml.tokens"][1]
        self._ids = {token: index for index, token in reversed(list(enumerate(self._tokens)))}
        # llama.cpp aborts at a token that stands twice, so the later one gets a name that no text has.
        unique = [token if self._ids[token] == i else f"{splitter}{i}" for i, token in enumerate(self._tokens)]
        given = {"general.architecture": ("STRING", "llama"), **keys, "tokenizer.ggml.tokens": ("STRING", unique)}
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "vocabulary.gguf"
            write_gguf(path, given, [], lambda _part: None)
            self._model = Vocabulary(path)
        self._splitter = splitter
        self._added = {
            index: AddedToken(self._tokens[index], special=kind != TokenType.USER_DEFINED)
            for index, kind in enumerate(keys.get("tokenizer.ggml.token_type", ("", ()))[1])
            if kind in (TokenType.UNKNOWN, TokenType.CONTROL, TokenType.USER_DEFINED)
        }

    def get_added_tokens_decoder(self) -> Mapping[int, Any]:
        return self._added

    def add_special_tokens(self, tokens: Sequence[AddedToken]) -> None:
        """Note tokens of the vocabulary that the library has made control tokens by itself."""
        self._added.update({self._ids[token.content]: token for token in tokens})

    def get_vocab_size(self) -> int:
        return len(self._tokens)

    def token_to_id(self, token: str) -> int | None:
        return self._ids.get(token)

    def encode(self, text: str, *, add_special_tokens: bool) -> SimpleNamespace:
        ids = [token for part in text.split(self._splitter) for token in self._model.tokenize(part)]
        return SimpleNamespace(ids=self._model.begin_ids + ids if add_special_tokens else ids)

    def piece(self, token: int) -> bytes:
        """The bytes of a token. `tokenizers` has no such call."""
        return self._model.piece(self._ids[self._tokens[token]])
