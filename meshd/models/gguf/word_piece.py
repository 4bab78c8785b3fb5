"""Rebuilds BERT's tokenizer (WordPiece) from the vocabulary in an embedding model's GGUF. This module does no I/O.

llama.cpp can read that vocabulary too, but its normalisation keeps only the first letter of a Korean syllable, and
drops the vowel signs of Hindi. The model was not trained on such ids, and different words would get the same vector.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from meshd.models.gguf.tokenizer import Json, added_token

_WORD_START: Final = "\u2581"  # GGUF puts this prefix on tokens that begin a word.
# BERT instead puts this prefix on tokens that continue a word.
_CONTINUED: Final = "##"
_SPECIAL_TYPES: Final = (2, 3)  # These are the token types UNKNOWN and CONTROL.
_DEFAULT_UNKNOWN_ID: Final = 100


def word_piece_tokenizer(metadata: Mapping[str, Any]) -> Json | None:
    """Build the ``tokenizer.json`` of a WordPiece vocabulary.

    Returns None if the vocabulary is of another kind or is malformed. llama.cpp may still be able to read it.
    """
    keys = {key.removeprefix("tokenizer.ggml."): value for key, value in metadata.items()}
    tokens, types, unknown = (
        keys.get("tokens"),
        keys.get("token_type"),
        keys.get("unknown_token_id", _DEFAULT_UNKNOWN_ID),
    )
    if keys.get("model") != "bert" or not (isinstance(tokens, list) and isinstance(types, list)):
        return None
    special = {at for at, kind in enumerate(types) if kind in _SPECIAL_TYPES or at == unknown}
    pieces = [str(token) if at in special else _as_in_bert(str(token)) for at, token in enumerate(tokens)]
    if (
        type(unknown) is not int
        or unknown not in special
        or len(set(pieces)) != len(types)
        or len(tokens) != len(types)
    ):
        return None
    lowercase = bool(keys.get("normalizer.lowercase", True))
    return {
        "version": "1.0",
        "added_tokens": [added_token(at, pieces[at], special=True) for at in sorted(special)],
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": True,
            "strip_accents": bool(keys.get("normalizer.strip_accents", lowercase)),
            "lowercase": lowercase,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "decoder": {"type": "WordPiece", "prefix": _CONTINUED, "cleanup": True},
        "model": {
            "type": "WordPiece",
            "unk_token": pieces[unknown],
            "continuing_subword_prefix": _CONTINUED,
            "max_input_chars_per_word": 100,
            "vocab": {piece: at for at, piece in enumerate(pieces)},
        },
    }


def _as_in_bert(token: str) -> str:
    return token[1:] if token.startswith(_WORD_START) else _CONTINUED + token
