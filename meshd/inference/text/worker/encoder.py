"""A model's tokenizer, with the BOS and EOS tokens from its configs.

It does not use the chat template, so an engine can load it to build grammar masks.

**Message text never becomes a control token.** If a message contains the text of one, such as ``<|im_end|>``, a
splitter token that is random per process is inserted into that text before the template sees it. The tokenizer matches
added tokens first, so it splits there and encodes both halves as ordinary text. The splitter is then removed from the
ids. For text without control tokens, the ids are exactly those of ``apply_chat_template(tokenize=True)``.

The tokenizers library needs about 250 bytes per character, so a long text is encoded in chunks that end at token
boundaries.

Raises CallerError for invalid text, and ModelRefused for unusable files.
"""

from __future__ import annotations

import functools
import json
import re
import secrets
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tokenizers import AddedToken, decoders

from meshd.errors import CallerError, ModelRefused
from meshd.inference.text.detokenize import REPLACEMENT
from meshd.inference.text.piece_table import FALLBACK, MARKUP_ONLY, SILENT, PackedTokens, PieceTable, pack_tokens
from meshd.inference.text.text import no_infill, too_long
from meshd.inference.text.tool_formats import MARKUP, THINK_TAGS
from meshd.inference.text.worker.control_pattern import ControlPattern
from meshd.inference.worker.decoding.masks import MaskVocabulary
from meshd.models.gguf.tokenizer import LIBRARY_KEY, is_of_gguf
from meshd.models.tokenizer.bpe import load_tokenizer
from meshd.models.tokenizer.special_tokens import INFILL_ENDS, INFILL_LAYOUTS, control_tokens, end_texts
from meshd.models.tokenizer.tokenizer_json import TOKENIZER_FILE, tokenizer_json

# A text is rejected if it runs for more than this many characters without a word boundary at which it can be split.
MAX_UNBROKEN_CHARS: Final = 512 << 10
# A long text is tokenized in chunks of about this many characters.
_PIECE_CHARS: Final = 64 << 10
_SPLIT_CONTEXT_CHARS: Final = 128  # This much context on each side of a split is tokenized to confirm a token boundary.
_WORD_END: Final = re.compile(r"\w\b")
# At most this many word boundaries are tried in the search for a chunk's end.
_MAX_SPLIT_ATTEMPTS: Final = 64
_SPECIAL_TOKEN_KEYS: Final = (
    "bos_token",
    "eos_token",
    "unk_token",
    "sep_token",
    "pad_token",
    "cls_token",
    "mask_token",
)
# Tokens of this shape count as control tokens even if they are not declared special.
_CONTROL_SHAPE: Final = re.compile(r"<\|.*\|>", re.DOTALL)
# A tokenizer or model config file is rejected if it is larger than this.
_MAX_JSON_BYTES: Final = 256 << 20
_SPACE: Final = "\u2581"  # SentencePiece uses this character for a space.
# This matches a SentencePiece byte-fallback token, such as <0x0A>.
_BYTE_TOKEN: Final = re.compile(r"<0x([0-9A-F]{2})>")
# Byte-level BPE spells printable bytes as themselves, and the others as the characters from U+0100 on.
_UNPRINTABLE: Final = (*range(33), *range(127, 161), 173)
_BYTE_LEVEL: Final = {256 + at: byte for at, byte in enumerate(_UNPRINTABLE)} | dict.fromkeys(_UNPRINTABLE, 0xFFFD)


class Encoder:
    """The tokenizer and end-of-sequence (EOS) tokens of the model in ``folder``."""

    def __init__(self, folder: Path) -> None:
        config = self._config = read_config(folder / "tokenizer_config.json")
        # Older checkpoints list the special tokens in a separate file.
        self._special = _named(read_config(folder / "special_tokens_map.json")) | _named(config)
        self._splitter = f"\ue000{secrets.randbelow(10**18):018d}\ue001"
        self._of_library, self._of_gguf = LIBRARY_KEY in config, is_of_gguf(config)
        if self._of_library:
            self._fast = _of_library(config[LIBRARY_KEY], self._splitter)
        else:
            self._fast = _load(folder)
            _declare(self._fast, config, [*self._special.values(), self._splitter])
        if self._of_gguf:
            self._correct_as_llama_cpp()
        self._added: Mapping[int, Any] = self._fast.get_added_tokens_decoder()
        self._added_ids = {token.content: i for i, token in self._added.items()}
        self._add_bos: bool | None = config.get("add_bos_token")
        self._bos = self._id(self._special.get("bos_token"))
        self._splitter_id = self._id(self._splitter)
        self._infill = next((row for row in INFILL_LAYOUTS if self._added_ids.keys() >= set(row.markers)), None)
        self.eos_ids = self._declared_end_ids(folder)
        self._control = self._control_pattern()

    def encode(self, text: str, *, special: bool = False, limit: int | None = None) -> list[int]:
        """Return the token ids of raw text, as `Text.encode` defines them."""
        return self._begun(self._ids(text if special else self._masked(text), limit)) + self._around[1]

    def infill(self, prefix: str, suffix: str, *, limit: int | None = None) -> list[int]:
        """Return the ids of a fill-in-the-middle prompt, as `Text.infill` defines them."""
        if self._infill is None:
            raise no_infill()
        texts = (suffix, prefix, "") if self._infill.suffix_first else (prefix, suffix, "")
        ids = self._begin_ids.copy()
        for marker, text in zip(self._infill.markers, texts, strict=False):
            ids += [self._added_ids[marker], *self._ids(self._masked(text), limit)]
        return ids

    def inner_ids(self, text: str) -> list[int]:
        """Tokenize a fragment of a prompt, recognising control tokens and adding no BOS or EOS token."""
        return self._ids(text)

    def marks(self) -> dict[str, int]:
        """Return the ids of the added tokens, keyed by their text."""
        return {text: token for text, token in self._added_ids.items() if token != self._splitter_id}

    def decode(self, ids: Sequence[int], *, markup: bool = False) -> str:
        """Return the text of token ids, as `Text.decode` defines it."""
        return self._tokens.decode(ids, markup=markup)

    def piece(self, token: int) -> bytes:
        """Return the bytes of one token."""
        return self._tokens.piece(token)

    def table(self, vocab_size: int) -> MaskVocabulary:
        """Return the vocabulary for grammar masks over ``vocab_size`` logits."""
        return MaskVocabulary([self.piece(token) for token in range(vocab_size)], self._ids)

    # --- ids to text --------------------------------------------------------------------------------------------------

    def packed_tokens(self) -> PackedTokens:
        """Return the bytes and flags of every token in the vocabulary, packed for a `PieceTable`."""
        count = max(self._fast.get_vocab_size(), max(self._added, default=-1) + 1)
        flags = bytearray(count)
        stripped = bytearray(count)
        spellings = (self._fast.id_to_token(token) or "" for token in range(count))
        # The tokens in this list need the tokenizer's own decoder, which is always correct but five times slower than
        # the shortcuts below.
        to_decode: Iterable[int] = ()
        if self._of_library:
            pieces = list(map(self._fast.piece, range(count)))
        elif isinstance(self._fast.decoder, decoders.ByteLevel):
            pieces = list(map(_byte_level, spellings))
        elif (spaces := _sentencepiece_strip(self._fast.decoder)) is not None:
            pieces = [spelled.replace(_SPACE, " ").encode() for spelled in spellings]
            stripped = bytearray(piece.startswith(b" ") for piece in pieces) if spaces else stripped
            to_decode = [token for token, piece in enumerate(pieces) if piece[:3] == b"<0x"]
        else:
            pieces = [b""] * count
            to_decode = range(count)
        for token in to_decode:
            pieces[token], flags[token], spaces = self._decoded(token, self._fast.id_to_token(token) or "")
            stripped[token] = min(spaces, 255)
        for token, added in self._added.items():
            # Some tokenizers declare <think> and </think> as special tokens. They stay visible, so that reasoning can
            # be separated from content.
            if added.special and added.content not in THINK_TAGS[0]:
                flags[token] = MARKUP_ONLY if added.content in MARKUP else SILENT
        return pack_tokens(pieces, flags, stripped)

    def _decoded(self, token: int, spelled: str) -> tuple[bytes, int, int]:
        """Return a token's bytes, its flags, and how many leading spaces it loses at the start of a text.

        These are found by decoding the token twice: once after a word, and once on its own.
        """
        anchor, anchor_text = self._anchor
        text = self._fast.decode([*anchor, token], skip_special_tokens=False).removeprefix(anchor_text)
        stripped = len(text) - len(self._fast.decode([token], skip_special_tokens=False)) if text[:1] == " " else 0
        if (byte := _BYTE_TOKEN.fullmatch(spelled)) and text != spelled:
            return bytes.fromhex(byte[1]), FALLBACK, stripped
        incomplete = REPLACEMENT in text and REPLACEMENT not in spelled
        return _byte_level(spelled) if incomplete else text.encode(), 0, max(stripped, 0)

    @functools.cached_property
    def _anchor(self) -> tuple[list[int], str]:
        ids = self._ids("a")[-1:]
        return ids, self._fast.decode(ids, skip_special_tokens=False)

    @functools.cached_property
    def _tokens(self) -> PieceTable:
        return PieceTable(self.packed_tokens())

    # --- text to ids --------------------------------------------------------------------------------------------------

    def _ids(self, text: str, limit: int | None = None, param: str = "prompt") -> list[int]:
        """Tokenize a text, recognising its control tokens and adding no BOS token."""
        ids: list[int] = []
        for start, end in self._pieces(text, param):
            # Preceding text is included because a tokenizer may treat the start of a text differently.
            before = text[max(0, start - _SPLIT_CONTEXT_CHARS) : start]
            found = self._plain(before + text[start:end])[len(self._plain(before)) :]
            ids += [i for i in found if i != self._splitter_id]
            if limit is not None and len(ids) > 2 * limit and end < len(text):
                raise too_long(len(ids), limit, param)
        return ids

    def _pieces(self, text: str, param: str) -> Iterator[tuple[int, int]]:
        start = 0
        while start < len(text):
            end = self._cut(text, start) or len(text)
            if end - start > MAX_UNBROKEN_CHARS:
                raise CallerError(f"{param} has more than {MAX_UNBROKEN_CHARS} characters in one word", param=param)
            yield start, end
            start = end

    def _cut(self, text: str, start: int) -> int | None:
        """Find where to split a long text: a word end that is also a token end, about `_PIECE_CHARS` after ``start``."""
        at = start + _PIECE_CHARS
        for _ in range(_MAX_SPLIT_ATTEMPTS):
            found = _WORD_END.search(text, at, start + MAX_UNBROKEN_CHARS + 1)
            if found is None:
                return None
            at = found.end()
            before = self._plain(text[at - _SPLIT_CONTEXT_CHARS : at])
            if self._plain(text[at - _SPLIT_CONTEXT_CHARS : at + _SPLIT_CONTEXT_CHARS])[: len(before)] == before:
                return at
        return None

    def _plain(self, text: str) -> list[int]:
        ids: list[int] = self._fast.encode(text, add_special_tokens=False).ids if text else []
        return ids

    @functools.cached_property
    def _around(self) -> tuple[list[int], list[int]]:
        """The ids that the tokenizer puts before and after a raw text."""
        word, whole = self._plain("a"), self._fast.encode("a", add_special_tokens=True).ids
        at = next(at for at in range(len(whole), -1, -1) if whole[at : at + len(word)] == word)
        return whole[:at], whole[at + len(word) :]

    @functools.cached_property
    def _begin_ids(self) -> list[int]:
        if self._bos is None or self._add_bos is None:
            return self._around[0]
        return [self._bos] * self._add_bos

    def _begun(self, ids: list[int]) -> list[int]:
        """Prepend the BOS token, unless the ids already start with it."""
        return ids if ids[: len(self._begin_ids)] == self._begin_ids else self._begin_ids + ids

    def _masked(self, text: str) -> str:
        return self._control.split_by(self._splitter, text)

    def _control_pattern(self) -> ControlPattern:
        control = {
            token.content
            for i, token in self._added.items()
            if token.special or i in self.eos_ids or _CONTROL_SHAPE.fullmatch(token.content)
        }
        return ControlPattern(control)

    def _id(self, token: str | None) -> int | None:
        return None if token is None else self._fast.token_to_id(token)

    def _has(self, token: str) -> bool:
        return self._id(token) is not None

    def _correct_as_llama_cpp(self) -> None:
        """Register the control tokens that llama.cpp recognises by their text, regardless of their type in the file."""
        added = {token.content: token for token in self._fast.get_added_tokens_decoder().values()}
        strips = any(token.rstrip for token in added.values())  # Phi-3's added tokens strip the whitespace after them.
        self._fast.add_special_tokens(
            [
                AddedToken(text, special=True, normalized=False, rstrip=strips and text != "<|endoftext|>")
                for text in control_tokens(self._has)
                if text not in added or not added[text].special
            ]
        )
        # These are SentencePiece's default BOS and EOS tokens.
        for name, text, default_id in (("bos_token", "<s>", 1), ("eos_token", "</s>", 2)):
            if self._id(text) == default_id:
                self._special.setdefault(name, text)

    def _declared_end_ids(self, folder: Path) -> frozenset[int]:
        """Return the union of the EOS ids in the configs and the tokenizer.

        Any single source may be wrong or missing, and generation would then never stop.
        """
        texts = [*(end_texts(self._has) if self._of_gguf else ()), *(INFILL_ENDS if self._infill else ())]
        known = [self._id(self._special.get("eos_token")), *map(self._added_ids.get, texts)]
        return frozenset(token for token in (*config_end_ids(folder), *known) if token is not None)


def config_end_ids(folder: Path) -> list[int]:
    """Return the EOS token ids listed in the model's config.json and generation_config.json."""
    config = read_config(folder / "config.json")
    return [
        *_ids_of(config.get("eos_token_id")),
        *_ids_of(_mapping(config.get("text_config")).get("eos_token_id")),
        *_ids_of(read_config(folder / "generation_config.json").get("eos_token_id")),
    ]


def _sentencepiece_strip(decoder: Any) -> int | None:
    """Return how many spaces SentencePiece's usual decoder strips from a text's start. None for any other decoder."""
    steps = [decoders.Replace(_SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
    for spaces, usual in enumerate((steps, [*steps, decoders.Strip(" ", 1, 0)])):
        if decoder is not None and decoder.__getstate__() == decoders.Sequence(usual).__getstate__():
            return spaces
    return None


def _byte_level(spelled: str) -> bytes:
    try:
        return spelled.translate(_BYTE_LEVEL).encode("latin-1")
    except UnicodeEncodeError:  # An added token is stored as plain text.
        return spelled.encode()


def _load(folder: Path) -> Any:
    try:
        fast = load_tokenizer(tokenizer_json(folder).encode())
    except ModelRefused:
        raise
    except Exception as error:  # The tokenizers library raises a bare Exception for any unreadable file.
        raise ModelRefused(f"{TOKENIZER_FILE} cannot be used: {error}") from error
    # Disable any truncation or padding that the tokenizer file kept from training, because it would alter prompts.
    fast.no_truncation()
    fast.no_padding()
    return fast


def _of_library(keys: dict[str, Any], splitter: str) -> Any:
    from meshd.inference.llama_engine.vocabulary import LibraryTokenizer  # noqa: PLC0415  # llama.cpp is optional.

    return LibraryTokenizer(keys, splitter)


def _declare(fast: Any, config: Mapping[str, Any], named: Iterable[str]) -> None:
    """Add the tokens that are declared only in the tokenizer's config, as Hugging Face's own loader does."""
    present = {token.content for token in fast.get_added_tokens_decoder().values()}
    declared = sorted(_mapping(config.get("added_tokens_decoder")).items(), key=lambda item: int(item[0]))
    for _, entry in declared:
        if entry["content"] not in present:
            fast.add_tokens([AddedToken(**{k: v for k, v in entry.items() if not k.startswith("__")})])
            present.add(entry["content"])
    for token in named:
        if token not in present:
            fast.add_special_tokens([AddedToken(token, special=True, normalized=False)])
            present.add(token)


def _named(config: Mapping[str, Any]) -> dict[str, str]:
    named = {}
    for name in _SPECIAL_TOKEN_KEYS:
        value = config.get(name)
        text = value.get("content") if isinstance(value, Mapping) else value
        if isinstance(text, str):
            named[name] = text
    return named


def read_config(path: Path) -> dict[str, Any]:
    """Read a JSON object from a file. Returns an empty dict if the file does not exist."""
    try:
        if path.stat().st_size > _MAX_JSON_BYTES:
            raise ModelRefused(f"{path.name} is above {_MAX_JSON_BYTES >> 20} MB")
        return dict(json.loads(path.read_text("utf-8")))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise ModelRefused(f"{path.name} cannot be read: {error}") from error


def _mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def _ids_of(value: object) -> list[int]:
    values = value if isinstance(value, list) else [value]
    return [i for i in values if type(i) is int]
