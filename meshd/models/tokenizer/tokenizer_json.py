"""Reads a model folder's ``tokenizer.json``, or builds it from legacy tokenizer files.

Older checkpoints have ``vocab.json`` and ``merges.txt`` (byte-level BPE), or ``tokenizer.model`` (SentencePiece). Both
formats are converted by the code for GGUF vocabularies, which hold the same information. A vocabulary with an unknown
pre-tokenizer is rejected, because a similar pre-tokenizer would give different ids for some prompts. Importing this
module needs only the standard library. Errors are raised as ModelRefused.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, parse_json_untrusted, read_capped, read_json
from meshd.models.gguf.tokenizer import LIBRARY_KEY, Json, added_token, tokenizer_files

TOKENIZER_FILE: Final = "tokenizer.json"
TEMPLATE_FILE: Final = "chat_template.jinja"
SENTENCEPIECE_FILE: Final = "tokenizer.model"
_VOCAB_FILE, _MERGES_FILE = "vocab.json", "merges.txt"
_SPACE: Final = "\u0120"  # Byte-level BPE represents a space with this character.

_PRE_TOKENIZERS: Final[Mapping[str, str]] = {
    "GPT2Tokenizer": "gpt-2",
    "CodeGenTokenizer": "gpt-2",
    "GPTNeoXTokenizer": "gpt-2",
    "Qwen2Tokenizer": "qwen2",
    "Qwen3_5Tokenizer": "qwen35",
}
"""Maps a transformers tokenizer class to llama.cpp's name for its pre-tokenizer."""

# This matches a token that combines a digit with another character.
_JOINED_DIGIT: Final = re.compile(r".[0-9]|[0-9].")
# For these generic classes, the architecture determines the pre-tokenizer.
_ANY_CLASS: Final = ("", "PreTrainedTokenizer", "TokenizersBackend")

_BPE: Final = 2  # SentencePiece identifies a BPE model by this type id.


def has_tokenizer(folder: Path) -> bool:
    """Return whether a folder has a tokenizer in a format that the store keeps, which excludes ``tokenizer.model``."""
    pair = (folder / _VOCAB_FILE).is_file() and (folder / _MERGES_FILE).is_file()
    return pair or (folder / TOKENIZER_FILE).is_file()


def tokenizer_json(folder: Path) -> str:
    """Return the text of the folder's ``tokenizer.json``, or convert it from legacy files if there is none."""
    if (folder / TOKENIZER_FILE).is_file():
        return read_capped(folder / TOKENIZER_FILE, JSON_CAP_BYTES).decode("utf-8", "replace")
    if has_tokenizer(folder):
        return json.dumps(_from_vocab(folder), ensure_ascii=False)
    if (folder / SENTENCEPIECE_FILE).is_file():
        return json.dumps(from_sentencepiece(folder)[0], ensure_ascii=False)
    raise ModelRefused(f"no {TOKENIZER_FILE}, no {_VOCAB_FILE} with {_MERGES_FILE}, no {SENTENCEPIECE_FILE}")


def library_vocabulary(folder: Path) -> dict[str, Any] | None:
    """Return the GGUF keys, as ``[type, value]``, of a vocabulary that only llama.cpp can read, or else None."""
    path = folder / "tokenizer_config.json"
    if has_tokenizer(folder) or not path.is_file():
        return None
    found = parse_json_untrusted(read_capped(path, JSON_CAP_BYTES), path.name).get(LIBRARY_KEY)
    return found if isinstance(found, dict) else None


def tokenizer_fault(folder: Path) -> str | None:
    """Return why the folder's tokenizer cannot be loaded, or None if it can."""
    from meshd.models.tokenizer.bpe import load_tokenizer  # noqa: PLC0415 - too large for the daemon

    try:
        load_tokenizer(tokenizer_json(folder).encode())
    except ModelRefused as error:
        return error.message
    except Exception as error:  # noqa: BLE001 - `tokenizers` raises a plain Exception for anything it cannot read
        return f"{TOKENIZER_FILE}: {error}"
    return None


def _from_vocab(folder: Path) -> Json:
    """Build a byte-level BPE tokenizer from ``vocab.json`` and ``merges.txt``, which lists pairs in priority order."""
    vocab = read_json(folder / _VOCAB_FILE)
    tokens = sorted(vocab, key=lambda token: _id(vocab[token]))
    if [vocab[token] for token in tokens] != list(range(len(tokens))) or _SPACE not in vocab:
        raise ModelRefused(f"{_VOCAB_FILE} is not a vocabulary of byte-level BPE")
    lines = read_capped(folder / _MERGES_FILE, JSON_CAP_BYTES).decode("utf-8", "replace").split("\n")
    merges = [line.rstrip("\r") for line in lines if line.strip() and not line.startswith("#version")]
    found = tokenizer_files(
        {
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.pre": _pre_tokenizer(folder, tokens),
            "tokenizer.ggml.tokens": tokens,
            "tokenizer.ggml.merges": merges,
        }
    )
    return _with_added(found[0] if found else {}, folder)


def _pre_tokenizer(folder: Path, tokens: Iterable[str]) -> str:
    kind = str(read_json(folder / "tokenizer_config.json").get("tokenizer_class") or "").removesuffix("Fast")
    if kind in _ANY_CLASS:
        architecture = str(read_json(folder / "config.json").get("model_type"))
        kind = "Qwen2Tokenizer" if architecture.startswith("qwen") else "GPT2Tokenizer"
    if kind not in _PRE_TOKENIZERS:
        raise ModelRefused(f"a {kind[:100]} without {TOKENIZER_FILE} is not supported")
    name = _PRE_TOKENIZERS[kind]
    # SmolLM, StarCoder and Granite also use GPT2Tokenizer, but split digits. They are recognised by having no token
    # that combines a digit with another character.
    return "smollm" if name == "gpt-2" and not any(_JOINED_DIGIT.search(token) for token in tokens) else name


def from_sentencepiece(folder: Path) -> tuple[Json, Json]:
    """Convert ``tokenizer.model`` to the contents of ``tokenizer.json`` and ``tokenizer_config.json``."""
    try:
        model = _Message(read_capped(folder / SENTENCEPIECE_FILE, JSON_CAP_BYTES))
        pieces = [_Message(piece) for piece in model.texts(1)]
        trainer, normalizer = _Message(model.text(2)), _Message(model.text(3))
        tokens = [piece.text(1).decode() for piece in pieces]
        if not tokens:
            raise ValueError("no pieces")
        scores = [struct.unpack("<f", piece.text(2, b"\0\0\0\0"))[0] for piece in pieces]
    except (ValueError, IndexError, struct.error) as error:
        raise ModelRefused(f"{SENTENCEPIECE_FILE} is not a SentencePiece model") from error
    if trainer.number(3, 1) != _BPE:
        raise ModelRefused(f"{SENTENCEPIECE_FILE} is a SentencePiece model of another kind than BPE")
    ids = {"unknown": trainer.number(40, 0), "bos": trainer.number(41, 1), "eos": trainer.number(42, 2)}
    found = tokenizer_files(
        {
            "tokenizer.ggml.model": "llama",
            "tokenizer.ggml.tokens": tokens,
            "tokenizer.ggml.scores": scores,
            # SentencePiece and GGUF use the same token type ids.
            "tokenizer.ggml.token_type": [piece.number(3, 1) for piece in pieces],
            "tokenizer.ggml.add_space_prefix": bool(normalizer.number(3, 1)),
            **{f"tokenizer.ggml.{name}_token_id": token for name, token in ids.items() if token < len(tokens)},
        }
    )
    pipeline, config = found or ({}, {})
    return _with_added(pipeline, folder), config


def _with_added(pipeline: Json, folder: Path) -> Json:
    """Include the added tokens, which older folders keep in a separate file."""
    added = read_json(folder / "added_tokens.json")
    known = {token["content"] for token in pipeline["added_tokens"]}
    more = [added_token(_id(added[text]), text, special=False) for text in added if text not in known]
    return {**pipeline, "added_tokens": sorted([*pipeline["added_tokens"], *more], key=lambda token: token["id"])}


def _id(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ModelRefused(f"{value!r} is not a token id")
    return value


class _Message:
    """A protobuf message's fields by number. Invalid bytes raise ValueError or IndexError."""

    def __init__(self, data: bytes) -> None:
        self._fields: dict[int, list[int | bytes]] = {}
        at = 0
        while at < len(data):
            key, at = _varint(data, at)
            value: int | bytes
            if key & 7 == 0:
                value, at = _varint(data, at)
            else:
                size = {1: 8, 5: 4}.get(key & 7)
                if size is None:
                    size, at = _varint(data, at) if key & 7 == 2 else (len(data), at)
                if at + size > len(data):
                    raise ValueError("a field is cut off")
                value, at = data[at : at + size], at + size
            self._fields.setdefault(key >> 3, []).append(value)

    def texts(self, field: int) -> Iterator[bytes]:
        for value in self._fields.get(field, []):
            if isinstance(value, int):
                raise ValueError(f"field {field} is a number")
            yield value

    def text(self, field: int, default: bytes = b"") -> bytes:
        return next(self.texts(field), default)

    def number(self, field: int, default: int) -> int:
        value = self._fields.get(field, [default])[-1]
        return value if isinstance(value, int) else default


def _varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        value |= (data[at] & 127) << shift
        at, shift = at + 1, shift + 7
        if data[at - 1] < 128:
            return value, at
        if shift > 63:
            raise ValueError("a number has no end")
