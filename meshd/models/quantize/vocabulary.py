"""Converts a checkpoint's tokenizer to GGUF metadata, the reverse of `gguf/tokenizer.py`.

A GGUF identifies its pre-tokenizer only by name, which is found by trying each known one on sample texts. The tokenizer
rebuilt from the metadata must then produce the original ids. Errors are raised as ModelRefused.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from gguf import TokenType
from tokenizers import Tokenizer

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, read_capped, read_json
from meshd.models.formats.spec import end_ids
from meshd.models.gguf.tokenizer import PRE_TOKENIZERS, Json, tokenizer_files
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE, TOKENIZER_FILE, tokenizer_fault, tokenizer_json

Keys = dict[str, tuple[str, Any]]
"""A GGUF's metadata: ``key -> (type, value)``. The type of a list is that of its elements."""

# These texts are tokenised to check that two tokenizers behave the same.
_SAMPLES: Final = (
    "The quick brown fox doesn't jump; WE'LL see, won't we?!\n\nIt's HTMLParser's camelCase.",
    "1 12 123 1234567 3.14159 x2 2x $5,000.00 +-= 2024-01-31",
    'def f(x):\r\n\tif x  >= 10:\n        return {"a/b": [x]}  # done...\n/usr/bin/\n/ \n \n',
    "Grüße aus Köln, ça va? Привет, мир! 你好世界。こんにちは 한국어 नमस्ते दुनिया ภาษาไทย مرحبا 🦙🚀",
)
# Added tokens that match this are treated as special, because some publishers fail to mark them.
_LOOKS_SPECIAL: Final = re.compile(r"<[|\uff5c].*[|\uff5c]>|<unused.*>|<pad>|<mask>")
# This matches a byte-fallback token, such as ``<0x0A>``.
_BYTE: Final = re.compile(r"<0x[0-9A-F]{2}>")
_SPACE: Final = "\u2581"  # SentencePiece represents a space with this character.


def vocabulary_keys(folder: Path, config: Mapping[str, Any], size: int) -> Keys:
    """Return the ``tokenizer.*`` GGUF keys for the checkpoint in ``folder``, whose embedding has ``size`` rows."""
    if (fault := tokenizer_fault(folder)) is not None:
        raise ModelRefused(f"a GGUF needs the checkpoint's tokenizer, which cannot be read ({fault})")
    own = Tokenizer.from_str(tokenizer_json(folder))
    own.no_truncation()
    own.no_padding()
    pipeline, settings = json.loads(own.to_str()), read_json(folder / "tokenizer_config.json")
    if pipeline["model"]["type"] != "BPE":
        raise ModelRefused(f"{TOKENIZER_FILE} has a {pipeline['model']['type']} model, and only BPE can be converted")
    tokens, types = _tokens(pipeline, settings, size)
    keys: Keys = {
        "tokens": ("STRING", tokens),
        "token_type": ("INT32", types),
        **(_sentencepiece(own, pipeline, tokens) if pipeline["model"]["byte_fallback"] else _byte_level(own, pipeline)),
        **_special_tokens(folder, config, settings, own, tokens),
    }
    keys = {f"tokenizer.ggml.{key}": value for key, value in keys.items()} | _templates(folder, settings)
    _check(own, keys, [tokens[token["id"]] for token in pipeline["added_tokens"] if token["id"] < size])
    return keys


def _tokens(pipeline: Json, settings: Json, size: int) -> tuple[list[str], list[int]]:
    """Return the token text and type for each embedding row. Rows without a token are padding."""
    model = pipeline["model"]
    found = {
        index: (text, TokenType.BYTE if model["byte_fallback"] and _BYTE.fullmatch(text) else TokenType.NORMAL)
        for text, index in model["vocab"].items()
    }
    if max(found, default=0) >= size:
        raise ModelRefused(f"the tokenizer has {max(found) + 1} tokens, and the model only {size}")
    listed = settings.get("added_tokens_decoder")  # transformers adds these tokens to those in tokenizer.json.
    added = {
        int(index): token
        for index, token in (listed.items() if isinstance(listed, dict) else ())
        if index.isdecimal() and isinstance(token, dict) and isinstance(token.get("content"), str)
    }
    for index, token in ({token["id"]: token for token in pipeline["added_tokens"]} | added).items():
        special = token.get("special") or _LOOKS_SPECIAL.fullmatch(token["content"])
        kind = TokenType.CONTROL if special else TokenType.USER_DEFINED
        found[index] = token["content"], TokenType.UNKNOWN if token["content"] == model["unk_token"] else kind
    rows = [found.get(index, (f"[PAD{index}]", TokenType.UNUSED)) for index in range(size)]
    return [text for text, _ in rows], [int(kind) for _, kind in rows]


def _byte_level(own: Any, pipeline: Json) -> Keys:
    def splits(tokenizer: Any) -> list[list[str]]:
        steps = tokenizer.pre_tokenizer
        return [[word for word, _ in steps.pre_tokenize_str(text)] for text in _SAMPLES] if steps else []

    def likeness(name: str) -> tuple[bool, bool, bool]:
        known = PRE_TOKENIZERS[name]
        bare = {"pre_tokenizer": known.steps, "model": {"type": "BPE", "vocab": {}, "merges": []}}
        return (
            splits(Tokenizer.from_str(json.dumps(bare))) == splits(own),
            known.ignore_merges == pipeline["model"]["ignore_merges"],
            known.normalizer == pipeline["normalizer"],
        )

    name = max(PRE_TOKENIZERS, key=likeness)
    if not likeness(name)[0]:
        raise ModelRefused(f"{TOKENIZER_FILE} splits text into words in a way that meshd cannot name in a GGUF")
    merges = [" ".join(pair) for pair in pipeline["model"]["merges"]]
    return {"model": ("STRING", "gpt2"), "pre": ("STRING", name), "merges": ("STRING", merges)}


def _sentencepiece(own: Any, pipeline: Json, tokens: Sequence[str]) -> Keys:
    """Return the GGUF metadata for a SentencePiece vocabulary.

    llama.cpp orders merges by token score, highest first. Each token's score is therefore the negated rank of the first
    merge that produces it.
    """
    merges = pipeline["model"]["merges"]
    ranks = {"".join(pair): rank for rank, pair in reversed(list(enumerate(merges)))}
    first = own.encode("a", add_special_tokens=False).tokens[:1]
    return {
        "model": ("STRING", "llama"),
        "pre": ("STRING", "default"),
        "scores": ("FLOAT32", [-float(ranks.get(token, len(merges))) for token in tokens]),
        "add_space_prefix": ("BOOL", first not in ([], ["a"]) and first[0].startswith((_SPACE, "<0xE2>"))),
    }


def _special_tokens(folder: Path, config: Mapping[str, Any], settings: Json, own: Any, tokens: Sequence[str]) -> Keys:
    ids, ends = {text: index for index, text in enumerate(tokens)}, end_ids(folder, config)

    def named(key: str) -> int | None:
        token = settings.get(f"{key}_token")
        text = token.get("content") if isinstance(token, dict) else token
        return ids.get(text) if isinstance(text, str) else None

    bos = ends.bos if named("bos") is None else named("bos")
    stops = sorted(ends.eos, key=lambda token: (token != named("eos"), token))
    found = {"bos": bos, "unknown": named("unk"), "padding": named("pad")}
    # A GGUF has keys for only three stop tokens. llama.cpp recognises any others by their text.
    found |= zip(("eos", "eot", "eom"), stops, strict=False)
    adds_bos = settings.get("add_bos_token")
    if not isinstance(adds_bos, bool):
        adds_bos = own.encode("").ids[:1] == [bos]
    return {
        **{f"{key}_token_id": ("UINT32", at) for key, at in found.items() if at is not None and at < len(tokens)},
        "add_bos_token": ("BOOL", adds_bos),
    }


def _templates(folder: Path, settings: Json) -> Keys:
    given = settings.get("chat_template") or read_json(folder / "chat_template.json").get("chat_template")
    if (folder / TEMPLATE_FILE).is_file():
        given = read_capped(folder / TEMPLATE_FILE, JSON_CAP_BYTES).decode("utf-8-sig", "replace")
    entries = given if isinstance(given, list) else [{"name": "default", "template": given}]
    return {
        f"tokenizer.chat_template.{entry.get('name')}".removesuffix(".default"): ("STRING", entry["template"])
        for entry in entries
        if isinstance(entry, dict) and isinstance(entry.get("template"), str)
    }


def _check(own: Any, keys: Keys, added: Sequence[str]) -> None:
    """Raise ModelRefused if llama.cpp would tokenise differently with ``keys`` than the checkpoint's tokenizer does."""
    files = tokenizer_files({key: value for key, (_, value) in keys.items()}, as_library=True)
    rebuilt = Tokenizer.from_str(json.dumps(files and files[0]))
    for text in (*_SAMPLES, *added):
        if rebuilt.encode(text, add_special_tokens=False).ids != own.encode(text, add_special_tokens=False).ids:
            raise ModelRefused(
                f"as a GGUF, the model would read {text[:40]!r} as other tokens than its checkpoint does"
            )
