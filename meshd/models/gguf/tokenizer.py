"""Rebuilds ``tokenizer.json`` and ``tokenizer_config.json`` from a GGUF's metadata.

This module maps llama.cpp's tokenizer models and pre-tokenizer names to a ``tokenizers`` pipeline, as plain JSON and
without importing that package. An unknown pre-tokenizer is rejected: a similar one would give different ids for some
prompts, and no checksum would catch that. Errors are raised as ModelRefused, naming the key.

The references are llama.cpp's ``src/llama-vocab.cpp``, for each pre-tokenizer's regular expressions, and transformers'
``convert_slow_tokenizer.py``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final

from meshd.errors import ModelRefused

Json = dict[str, Any]

_NORMAL, _UNKNOWN, _CONTROL, _USER_DEFINED = 1, 2, 3, 4  # These are llama.cpp's token types.

LIBRARY_KEY: Final = "gguf_vocabulary"
"""The key in ``tokenizer_config.json`` that holds the typed GGUF metadata of a vocabulary that only llama.cpp can read."""

TEMPLATES_KEY: Final = "chat_templates"
"""The key in ``generation_config.json`` that holds a GGUF's additional chat templates, by name."""

SUPPRESS_KEY: Final = "suppress_tokens"
"""The standard key in ``generation_config.json`` for the token ids that are never sampled."""

# These are the standard keys that this module may write to ``tokenizer_config.json``.
_CONFIG_KEYS: Final = frozenset(
    {"tokenizer_class", "add_bos_token", "clean_up_tokenization_spaces", "chat_template"}
    | {"bos_token", "eos_token", "unk_token", "pad_token"}
)

_STOP_TOKENS: Final = frozenset(
    [
        "<|eot_id|>",
        "<|eom_id|>",
        "<|end_of_text|>",
        "<|im_end|>",
        "<|endoftext|>",
        "<|end|>",
        "<|return|>",
        "<|call|>",
        "<end_of_turn>",
        "<eos>",
        "<turn|>",
    ]
)

# These regex fragments come from the models' original tokenizer.json files.
_WORD: Final = r"[^\r\n\p{L}\p{N}]?\p{L}+"
# This matches English contractions, such as the ending of "we'll".
_SUFFIX: Final = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
# These are llama.cpp's equivalents of `_UPPER` and `_LOWER`, which distinguish case only for ASCII letters.
_NOT_LOWER, _NOT_UPPER = r"[\p{L}\p{M}&&[^a-z]]", r"[\p{L}\p{M}&&[^A-Z]]"


def _camel(upper: str, lower: str) -> tuple[str, str]:
    return rf"[^\r\n\p{{L}}\p{{N}}]?{upper}*{lower}+", rf"[^\r\n\p{{L}}\p{{N}}]?{upper}+{lower}*"


# These patterns split camelCase words, as the original tokenizers do and as llama.cpp does.
_CAMEL, _CAMEL_IN_LIBRARY = _camel(_UPPER, _LOWER), _camel(_NOT_LOWER, _NOT_UPPER)
_PUNCTUATION: Final = r" ?[^\s\p{L}\p{N}]+[\r\n]*"
_PUNCTUATION_WITH_SLASH: Final = r" ?[^\s\p{L}\p{N}]+[\r\n/]*"
# DeepSeek Coder's pre-tokenizer splits off runs of these characters, which include Chinese and Korean.
_ASIAN: Final = "[一-龥ࠀ-一가-퟿]"
_SPACES: Final = r"\s*[\r\n]+|\s+(?!\S)|\s+"


def _byte_level(use_regex: bool) -> Json:
    return {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": use_regex}


def _split(*alternatives: str) -> Json:
    return {"type": "Split", "pattern": {"Regex": "|".join(alternatives)}, "behavior": "Isolated", "invert": False}


def _sequence(*steps: Json) -> Json:
    return {"type": "Sequence", "pretokenizers": list(steps)}


@dataclass(frozen=True, slots=True)
class PreTokenizer:
    """The ``tokenizers`` pipeline steps for one of llama.cpp's named pre-tokenizers.

    ``in_library`` reproduces llama.cpp's behaviour, if that differs from the model's original tokenizer.
    """

    steps: Json
    ignore_merges: bool = False  # If this is true, a word found in the vocabulary skips the BPE merges.
    adds_bos: bool = False  # This decides whether a BOS token is prepended if the GGUF does not set ``add_bos_token``.
    # The model's original tokenizer normalises text with this step, but llama.cpp does not.
    normalizer: Json | None = None
    in_library: Json | None = None


# These are pre-tokenizer definitions in the JSON format of ``tokenizers``.
_DIGITS: Final[Json] = {"type": "Digits", "individual_digits": True}
_GPT2: Final = _byte_level(True)
_ONE_DIGIT: Final = _sequence(_DIGITS, _byte_level(True))
_QWEN2: Final = _sequence(_split(_SUFFIX, _WORD, r"\p{N}", _PUNCTUATION, _SPACES), _byte_level(False))
_LLAMA3: Final = _sequence(_split(_SUFFIX, _WORD, r"\p{N}{1,3}", _PUNCTUATION, _SPACES), _byte_level(False))


def _gpt4o(words: tuple[str, ...]) -> Json:
    suffixed = (rf"{word}{_SUFFIX}?" for word in words)
    return _sequence(_split(*suffixed, r"\p{N}{1,3}", _PUNCTUATION_WITH_SLASH, _SPACES), _byte_level(False))


def _tekken(words: tuple[str, ...]) -> Json:
    return _sequence(_split(*words, r"\p{N}", _PUNCTUATION_WITH_SLASH, _SPACES), _byte_level(False))


# llama.cpp uses this pre-tokenizer if a GGUF names none.
_DEFAULT: Final = _sequence(
    _split(r"[\p{P}\$\+<=>\^~\|]+"),
    _split(r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"),
    _split(r"\p{N}+"),
    _split(r"[0-9][0-9][0-9]"),
    _byte_level(False),
)
_QWEN35: Final = _sequence(
    _split(
        _SUFFIX,
        r"[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+",
        r"\p{N}",
        r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*",
        _SPACES,
    ),
    _byte_level(False),
)
_SEED_CODER: Final = _sequence(_split(_SUFFIX, _WORD, r"\p{N}", r" ?[^\s\p{L}\p{N}\r\n]+", _SPACES), _byte_level(False))


def _deepseek_coder(asian: str) -> Json:
    steps = (r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", asian)
    return _sequence(*map(_split, steps), _DIGITS, _byte_level(False))


# Each entry pairs llama.cpp's space-separated names for a pre-tokenizer with its definition.
_NAMES: Final[Sequence[tuple[str, PreTokenizer]]] = (
    ("default", PreTokenizer(_DEFAULT)),
    ("gpt-2 phi-2 mpt olmo jais gigachat a.x-4.0 mellum trillion exaone4 granite-docling", PreTokenizer(_GPT2)),
    ("smollm starcoder refact command-r codeshell exaone minerva-7b mellum2", PreTokenizer(_ONE_DIGIT)),
    ("qwen2 deepseek-r1-qwen", PreTokenizer(_QWEN2, normalizer={"type": "NFC"})),
    ("kormo megrez stablelm2 hunyuan solar-open grok-2", PreTokenizer(_QWEN2)),
    ("qwen35", PreTokenizer(_QWEN35, normalizer={"type": "NFC"})),
    (
        "llama-bpe llama3 llama-v3 falcon3 falcon-h1 midm-2.0 lfm2",
        PreTokenizer(_LLAMA3, ignore_merges=True, adds_bos=True),
    ),
    ("glm4 glm5", PreTokenizer(_LLAMA3, ignore_merges=True)),
    ("dbrx smaug-bpe chatglm-bpe", PreTokenizer(_LLAMA3)),
    ("gpt-4o llama4 kanana2 minimax-m2", PreTokenizer(_gpt4o(_CAMEL), in_library=_gpt4o(_CAMEL_IN_LIBRARY))),
    (
        "tekken pixtral",
        PreTokenizer(_tekken(_CAMEL), ignore_merges=True, adds_bos=True, in_library=_tekken(_CAMEL_IN_LIBRARY)),
    ),
    ("seed-coder", PreTokenizer(_SEED_CODER)),
    (
        "deepseek-coder",
        PreTokenizer(
            _deepseek_coder(f"{_ASIAN}+"),
            # llama.cpp maps all whitespace to one character before matching, so whitespace within the `_ASIAN` ranges
            # must not match here.
            in_library=_deepseek_coder(rf"(?:(?!\s){_ASIAN})+"),
        ),
    ),
)

PRE_TOKENIZERS: Final[Mapping[str, PreTokenizer]] = {name: kind for names, kind in _NAMES for name in names.split()}
"""The pre-tokenizers by llama.cpp's names, including aliases. llama.cpp treats a missing name as ``default``."""


def tokenizer_files(metadata: Mapping[str, Any], *, as_library: bool = False) -> tuple[Json, Json] | None:
    """Build ``(tokenizer.json, tokenizer_config.json)`` for a GGUF, or return None if it has no tokenizer.

    With ``as_library``, the result reproduces llama.cpp's token ids even where they differ from the original
    tokenizer's.
    """
    model = metadata.get("tokenizer.ggml.model")
    if model in (None, "none", "no_vocab"):
        return None
    tokens = _strings(metadata, "tokenizer.ggml.tokens")
    types = [int(kind) for kind in metadata.get("tokenizer.ggml.token_type") or [_NORMAL] * len(tokens)]
    if len(types) != len(tokens):
        raise ModelRefused(f"GGUF key 'tokenizer.ggml.token_type' has {len(types)} entries for {len(tokens)} tokens")
    if len(set(tokens)) != len(tokens):
        raise ModelRefused("GGUF key 'tokenizer.ggml.tokens' names a token twice")
    steps = _STEPS.get(str(model))
    if steps is None:
        raise ModelRefused(
            f"GGUF tokenizer {model!r} cannot be converted (only {', '.join(sorted(_STEPS))}); "
            "pull the model's safetensors checkpoint instead"
        )
    adds_bos = adds_begin_token(metadata)
    bos_id = metadata.get("tokenizer.ggml.bos_token_id", 1 if model == "llama" else None)
    pipeline: Json = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [
            added_token(index, tokens[index], special=kind != _USER_DEFINED)
            for index, kind in enumerate(types)
            if kind in (_UNKNOWN, _CONTROL, _USER_DEFINED)
        ],
        **steps(metadata, tokens),
        **(_in_library(metadata) if as_library and model == "gpt2" else {}),
        "post_processor": _bos_template(tokens, bos_id) if adds_bos and bos_id is not None else None,
    }
    # Phi-3's added tokens strip the whitespace after them. Like llama.cpp, this detects Phi-3 by the model's name.
    if as_library and re.search("phi-?3", str(metadata.get("general.name")), re.IGNORECASE):
        for token in pipeline["added_tokens"]:
            token["rstrip"] = token["content"] not in ("<unk>", "<s>", "<|endoftext|>")
    return pipeline, _tokenizer_config(metadata, tokens, adds_bos=adds_bos)


def library_config(metadata: Mapping[str, Any], types: Mapping[str, str]) -> Json:
    """Build ``tokenizer_config.json`` for a vocabulary that only llama.cpp can read. ``types`` has the GGUF key types."""
    config = _tokenizer_config(metadata, _strings(metadata, "tokenizer.ggml.tokens"), adds_bos=False)
    del config["add_bos_token"]  # llama.cpp decides whether to add BOS.
    keys = [key for key in metadata if key.startswith("tokenizer.ggml.") or key == "general.name"]
    return {**config, LIBRARY_KEY: {key: [types[key], metadata[key]] for key in keys}}


def generation_config_extras(metadata: Mapping[str, Any]) -> Json:
    """Return the GGUF's tool-use template and suppressed tokens as keys for ``generation_config.json``.

    Adding them to the tokenizer files would change the model's digest. The generation config is outside the digest, and
    every meshd version shares it with peers.
    """
    template = metadata.get("tokenizer.chat_template.tool_use")
    suppressed = metadata.get("tokenizer.ggml.suppress_tokens")
    return {
        **({TEMPLATES_KEY: {"tool_use": template}} if isinstance(template, str) else {}),
        **({SUPPRESS_KEY: suppressed} if isinstance(suppressed, list) else {}),
    }


def is_of_gguf(config: Mapping[str, Any]) -> bool:
    """Return whether this module wrote a ``tokenizer_config.json``. Files from transformers have more keys."""
    written = {"add_bos_token", "clean_up_tokenization_spaces"} <= config.keys() <= _CONFIG_KEYS
    return written or LIBRARY_KEY in config


def end_tokens(metadata: Mapping[str, Any]) -> list[int]:
    """Return the token ids at which llama.cpp stops generating: those in the metadata, and some recognised by text.

    These ids affect the digest, so add any new stop tokens in `special_tokens.py` instead.
    """
    named = [metadata.get(f"tokenizer.ggml.{key}_token_id") for key in ("eos", "eot", "eom")]
    tokens = metadata.get("tokenizer.ggml.tokens")
    known = {
        text: index for index, text in enumerate(tokens if isinstance(tokens, list) else ()) if text in _STOP_TOKENS
    }
    ends = {index for index in (*named, *known.values()) if type(index) is int}
    if "<|return|>" in known:  # GPT-OSS ends its reasoning with <|end|> and then continues.
        ends.discard(known.get("<|end|>", -1))
    return sorted(ends)


def adds_begin_token(metadata: Mapping[str, Any]) -> bool:
    """Return whether BOS is prepended to raw text, according to the file or else llama.cpp's default."""
    declared = metadata.get("tokenizer.ggml.add_bos_token")
    if declared is not None:
        return bool(declared)
    model = metadata.get("tokenizer.ggml.model")
    return model == "llama" or (model == "gpt2" and pre_tokenizer(metadata).adds_bos)


def pre_tokenizer(metadata: Mapping[str, Any]) -> PreTokenizer:
    """Return the pre-tokenizer of a byte-level BPE GGUF. Raises ModelRefused if it is unknown."""
    name = str(metadata.get("tokenizer.ggml.pre") or "default")
    if name not in PRE_TOKENIZERS:
        raise ModelRefused(
            f"GGUF pre-tokenizer {name!r} cannot be converted (only {', '.join(sorted(PRE_TOKENIZERS))}); "
            "pull the model's safetensors checkpoint instead"
        )
    return PRE_TOKENIZERS[name]


def _byte_level_bpe(metadata: Mapping[str, Any], tokens: Sequence[str]) -> Json:
    named = pre_tokenizer(metadata)
    merges = [merge.split(" ") for merge in _strings(metadata, "tokenizer.ggml.merges")]
    if any(len(merge) != 2 for merge in merges):
        raise ModelRefused("GGUF key 'tokenizer.ggml.merges' has an entry that is not a pair")
    return {
        "normalizer": named.normalizer,
        "pre_tokenizer": named.steps,
        "decoder": _byte_level(True),
        "model": {
            "type": "BPE",
            "dropout": None,
            "unk_token": None,
            "continuing_subword_prefix": None,
            "end_of_word_suffix": None,
            "fuse_unk": False,
            "byte_fallback": False,
            "ignore_merges": named.ignore_merges,
            "vocab": {token: index for index, token in enumerate(tokens)},
            "merges": merges,
        },
    }


def _in_library(metadata: Mapping[str, Any]) -> Json:
    named = pre_tokenizer(metadata)
    return {"normalizer": None, "pre_tokenizer": named.in_library or named.steps}


def added_token(index: int, text: str, *, special: bool) -> Json:
    """Build an entry for ``added_tokens`` in ``tokenizer.json``."""
    return {
        "id": index,
        "content": text,
        "single_word": False,
        "lstrip": False,
        "rstrip": False,
        "normalized": False,
        "special": special,
    }


def _bos_template(tokens: Sequence[str], bos_id: int) -> Json:
    bos = tokens[bos_id]
    first: Json = {"SpecialToken": {"id": bos, "type_id": 0}}
    return {
        "type": "TemplateProcessing",
        "single": [first, {"Sequence": {"id": "A", "type_id": 0}}],
        "pair": [first, {"Sequence": {"id": "A", "type_id": 0}}, {"Sequence": {"id": "B", "type_id": 1}}],
        "special_tokens": {bos: {"id": bos, "ids": [bos_id], "tokens": [bos]}},
    }


def _tokenizer_config(metadata: Mapping[str, Any], tokens: Sequence[str], *, adds_bos: bool) -> Json:
    config: Json = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "add_bos_token": adds_bos,
        "clean_up_tokenization_spaces": False,
    }
    for key, source in (("bos", "bos"), ("eos", "eos"), ("unk", "unknown"), ("pad", "padding")):
        index = metadata.get(f"tokenizer.ggml.{source}_token_id")
        if index is None:
            continue
        if not 0 <= int(index) < len(tokens):
            raise ModelRefused(f"GGUF key 'tokenizer.ggml.{source}_token_id' is {index}, outside the vocabulary")
        config[f"{key}_token"] = tokens[int(index)]
    template = metadata.get("tokenizer.chat_template")
    if isinstance(template, str):
        config["chat_template"] = template
    return config


def _strings(metadata: Mapping[str, Any], key: str) -> list[str]:
    value = metadata.get(key)
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise ModelRefused(f"GGUF key {key!r} is missing or not a list of strings")
    return value


# --- SentencePiece ----------------------------------------------------------------------------------------------------
# This section converts llama.cpp's tokenizer model ``llama`` to BPE. SentencePiece stores scores, but ``tokenizers``
# needs ordered merges. As in transformers, every way to split a token into two other tokens becomes a merge, and the
# merges are sorted by descending score.

_SPACE: Final = "\u2581"  # SentencePiece represents a space with this character.


def sentencepiece_bpe(metadata: Mapping[str, Any], tokens: Sequence[str]) -> Json:
    """Build the ``normalizer``, ``pre_tokenizer``, ``decoder`` and ``model`` sections for a SentencePiece vocabulary."""
    scores = metadata.get("tokenizer.ggml.scores")
    if not isinstance(scores, list) or len(scores) != len(tokens):
        raise ModelRefused("GGUF key 'tokenizer.ggml.scores' is missing or has another length than the tokens")
    prefix = bool(metadata.get("tokenizer.ggml.add_space_prefix", True))
    unknown = metadata.get("tokenizer.ggml.unknown_token_id", 0)
    if type(unknown) is not int or not 0 <= unknown < len(tokens):
        raise ModelRefused(f"GGUF key 'tokenizer.ggml.unknown_token_id' is {unknown!r}, outside the vocabulary")
    replace: Json = {"type": "Replace", "pattern": {"String": " "}, "content": _SPACE}
    restore: Json = {"type": "Replace", "pattern": {"String": _SPACE}, "content": " "}
    strip: list[Json] = [{"type": "Strip", "content": " ", "start": 1, "stop": 0}] if prefix else []
    prepend: list[Json] = [{"type": "Prepend", "prepend": _SPACE}] if prefix else []
    return {
        "normalizer": {"type": "Sequence", "normalizers": [*prepend, replace]},
        "pre_tokenizer": None,
        "decoder": {"type": "Sequence", "decoders": [restore, {"type": "ByteFallback"}, {"type": "Fuse"}, *strip]},
        "model": {
            "type": "BPE",
            "dropout": None,
            "unk_token": tokens[unknown],
            "continuing_subword_prefix": None,
            "end_of_word_suffix": None,
            "fuse_unk": True,
            "byte_fallback": True,
            "ignore_merges": False,
            "vocab": {token: index for index, token in enumerate(tokens)},
            "merges": _merges(tokens, [float(score) for score in scores]),
        },
    }


def _merges(tokens: Sequence[str], scores: Sequence[float]) -> list[list[str]]:
    """Return every pair of tokens that concatenates to a token, sorted by score and then by the parts' lengths."""
    known = set(tokens)
    merges = []
    best_first = sorted(range(len(tokens)), key=scores.__getitem__, reverse=True)
    for _, tied in groupby(best_first, scores.__getitem__):
        ids = list(tied)
        pairs = [
            [left, right]
            for token in map(tokens.__getitem__, ids)
            for at in range(len(token) - 1, 0, -1)
            if (left := token[:at]) in known and (right := token[at:]) in known
        ]
        if len(ids) > 1:
            pairs.sort(key=lambda pair: (-len(pair[0]), -len(pair[1])))
        merges += pairs
    return merges


_STEPS: Final[Mapping[str, Callable[[Mapping[str, Any], Sequence[str]], Json]]] = {
    "gpt2": _byte_level_bpe,
    "llama": sentencepiece_bpe,
}
"""Maps each llama.cpp tokenizer model to the function that builds the main sections of ``tokenizer.json``."""
