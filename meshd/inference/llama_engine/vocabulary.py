"""llama.cpp's own tokenizer, for GGUF vocabularies that `models/gguf/tokenizer.py` cannot translate. Runs in the text worker."""

from __future__ import annotations

import json
from array import array
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from gguf import TokenType
from tokenizers import AddedToken

from meshd import system
from meshd.inference.llama_engine.library import Vocabulary
from meshd.models.gguf.writer import write_gguf
from meshd.system.scratch import scratch_file

_SEPARATOR: Final = b"\xff"  # This byte separates the token texts in one joined buffer. It never occurs in UTF-8.


class LibraryTokenizer:
    """Implements, with llama.cpp, the subset of `tokenizers.Tokenizer` that `Encoder` calls.

    Text on each side of ``splitter`` is tokenized separately. ``keys`` is cleared before llama.cpp loads its own copy,
    because Gemma 4's vocabulary takes 100 MB as Python objects. Raises ModelRefused if llama.cpp does not support the
    vocabulary.
    """

    def __init__(self, keys: dict[str, Any], splitter: str) -> None:
        self._splitter = splitter
        with scratch_file("vocabulary.gguf") as path:
            special = self._write(keys, path)
            keys.clear()
            system.trim_heap()
            self._model = Vocabulary(path)
        self._added = {index: AddedToken(text, special=control) for index, text, control in json.loads(special)}

    def _write(self, keys: Mapping[str, Any], path: Path) -> str:
        """Write the vocabulary as a GGUF file, and return its special tokens as one JSON string.

        Returning the original strings instead would keep parts of the large vocabulary's memory from being released to
        the OS.
        """
        tokens: list[str] = keys["tokenizer.ggml.tokens"][1]
        ids = {token: index for index, token in reversed(list(enumerate(tokens)))}
        self._first_ids = array("I", map(ids.__getitem__, tokens))
        self._texts = _SEPARATOR.join([b"", *map(str.encode, tokens), b""])
        # llama.cpp aborts on duplicate tokens, so each duplicate is renamed to a string that never occurs in input.
        unique = [token if ids[token] == i else f"{self._splitter}{i}" for i, token in enumerate(tokens)]
        given = {"general.architecture": ("STRING", "llama"), **keys, "tokenizer.ggml.tokens": ("STRING", unique)}
        write_gguf(path, given, [], lambda _part: None)
        special = [
            (index, tokens[index], kind != TokenType.USER_DEFINED)
            for index, kind in enumerate(keys.get("tokenizer.ggml.token_type", ("", ()))[1])
            if kind in (TokenType.UNKNOWN, TokenType.CONTROL, TokenType.USER_DEFINED)
        ]
        return json.dumps(special)

    def get_added_tokens_decoder(self) -> Mapping[int, Any]:
        return self._added

    def add_special_tokens(self, tokens: Sequence[AddedToken]) -> None:
        """Register vocabulary tokens that llama.cpp already treats as control tokens."""
        for token in tokens:
            if (index := self.token_to_id(token.content)) is not None:
                self._added[index] = token

    def get_vocab_size(self) -> int:
        return len(self._first_ids)

    def token_to_id(self, token: str) -> int | None:
        at = self._texts.find(_SEPARATOR + token.encode() + _SEPARATOR)
        return self._texts.count(_SEPARATOR, 0, at) if at >= 0 else None

    def encode(self, text: str, *, add_special_tokens: bool) -> SimpleNamespace:
        ids = [token for part in text.split(self._splitter) for token in self._model.tokenize(part)]
        return SimpleNamespace(ids=self._model.begin_ids + ids if add_special_tokens else ids)

    def piece(self, token: int) -> bytes:
        """Return the bytes of a token. This method has no equivalent in `tokenizers`."""
        return self._model.piece(self._first_ids[token])
