"""Token masks for constrained decoding. llguidance computes them, and is imported on first use.

A mask depends only on the constraint and the response's ids. The matchers here are just a cache, so any exit stage can
continue any response.
"""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from meshd.errors import GrammarFailed
from meshd.inference.engine import MAX_GRAMMAR_BYTES, Constraint
from meshd.inference.text.grammar import CallGrammar, Grammar, Subgrammar
from meshd.inference.text.json_schema import enforceable
from meshd.inference.text.lazy_grammar.calls import lazy_grammar
from meshd.inference.text.relaxation import relaxed
from meshd.vocabulary import SessionId

# The grammar matchers of at most this many sessions are cached.
MAX_MATCHERS: Final = 256
# The grammar parser may track at most this many alternatives at one position. Each optional JSON property needs four.
_MAX_BRANCHES: Final = 20_000
# Building a grammar's matcher may take `_BUILD_S` plus `_BUILD_S_PER_BYTE` for each byte, up to `_MAX_BUILD_S`. The
# time is limited because it delays other requests' tokens. A schema normally takes 1 to 7 µs per byte.
_BUILD_S: Final = 0.15
_BUILD_S_PER_BYTE: Final = 1e-5
_MAX_BUILD_S: Final = 1.0
# A grammar can match a control token by its text only if that text is at most this long.
_MAX_MARKUP_CHARS: Final = 60
# The initial matchers of this many recent grammars are cached.
_GRAMMAR_CACHE_SIZE: Final = 4
# llguidance's slicer optimisation is enabled only up to this vocabulary size. It saves up to 3 ms per token in a JSON
# string but takes 250 bytes per token id, and does not affect the masks.
_MAX_SLICED_VOCAB_SIZE: Final = 1 << 16
_CONTROL: Final = b"\xff"  # llguidance uses this prefix for tokens that match no text.
# These options fix the whitespace in JSON output. Otherwise small models generate it until the context is full.
_JSON_STYLE: Final = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}


@functools.cache
def _library() -> Any:
    try:
        import llguidance  # noqa: PLC0415  # This keeps the library out of the daemon.
    except ImportError:
        raise GrammarFailed("schemas and grammars need the package llguidance, which this device lacks") from None
    return llguidance


class MaskVocabulary:
    """A vocabulary in the form that llguidance expects. ``pieces`` holds each id's bytes, empty for control tokens.

    One extra id represents the end of the response, because the EOS tokens differ between requests.
    """

    bos_token_id = None

    def __init__(self, pieces: Sequence[bytes], encode: Callable[[str], list[int]]) -> None:
        self.tokens = [piece or b"%b<%d>" % (_CONTROL, i) for i, piece in enumerate([*pieces, b""])]
        self.eos_token_id = len(pieces)
        self._encode = encode

    @functools.cached_property
    def _tokenizer(self) -> Any:
        slices: list[str] | None = None if self.eos_token_id <= _MAX_SLICED_VOCAB_SIZE else []
        return _library().LLTokenizer(_library().TokenizerWrapper(self), slices=slices)

    def with_markup(self, markup: Mapping[int, str]) -> MaskVocabulary:
        """Return a copy of this vocabulary in which the control tokens in ``markup`` have text that a grammar can match."""
        pieces = [markup[i].encode() if i in markup else piece for i, piece in enumerate(self.tokens[:-1])]
        return MaskVocabulary(pieces, self._encode)

    def __call__(self, data: bytes) -> list[int]:
        """Tokenize text that a grammar forces. Use greedy longest matches if the tokenizer would alter the text."""
        ids = self._encode(data.decode())
        if b"".join(self.tokens[min(i, self.eos_token_id)] for i in ids) == data:
            return ids
        ids = []
        while size := next((size for size in range(min(len(data), 32), 0, -1) if data[:size] in self._ids), 0):
            ids.append(self._ids[data[:size]])
            data = data[size:]
        return ids

    @functools.cached_property
    def _ids(self) -> dict[bytes, int]:
        return {piece: i for i, piece in enumerate(self.tokens)}

    def matcher(self, grammar: str) -> Any:
        """Return a new matcher for ``grammar``. llguidance bounds its work and memory."""
        limits = _library().LLParserLimits(max_items_in_row=_MAX_BRANCHES, verbose_errors=False)
        return _library().LLMatcher(self._tokenizer, grammar, log_level=0, limits=limits)


@functools.cache
def byte_table() -> MaskVocabulary:
    """Return a vocabulary that has one token id for each byte value."""
    vocabulary = MaskVocabulary([bytes([i]) for i in range(256)], lambda text: list(text.encode()))
    vocabulary.matcher('start: "a"')  # Load llguidance now, so that this does not count towards a grammar's build time.
    return vocabulary


def compile_grammar(grammar: Grammar) -> bytes:
    """Compile and validate a grammar, and return it serialised for `Constraint`.

    Raises GrammarFailed, which names the request field that is at fault.
    """
    if isinstance(grammar, CallGrammar):
        return _compile_lazy(grammar)
    parts, param = [], None
    dropped: set[str] = set()
    try:
        for at, part in enumerate(grammar.parts):
            param = part.param
            translated, keywords = _enforced(part)
            parts.append({"name": f"part{at}", **translated})
            dropped.update(keywords)
        return _checked([{"lark_grammar": grammar.lark}, *parts], markup=grammar.markup, dropped=sorted(dropped))
    except Exception as error:  # The GBNF parser raises a bare Exception.
        raise GrammarFailed(f"{param} cannot be enforced: {str(error)[:300]}", param=param) from error


def _compile_lazy(request: CallGrammar) -> bytes:
    try:
        grammar = lazy_grammar(request, _is_enforceable)
        for lark in (grammar.trigger, grammar.call):
            _checked([{"lark_grammar": lark}])
    except (ValueError, RecursionError) as error:
        raise GrammarFailed(f"{request.param} cannot be enforced: {str(error)[:300]}", param=request.param) from error
    return grammar.encoded()


class _Unenforceable(ValueError):
    """llguidance rejected a grammar for a reason other than being unsatisfiable."""


def _enforced(part: Subgrammar) -> tuple[dict[str, Any], list[str]]:
    """Validate a subgrammar, and return it in llguidance's format with the schema keywords that were dropped."""
    translated = _translated(part)
    try:
        _checked([translated])
    except _Unenforceable:
        if part.kind != "json" or part.strict:
            raise
        schema, keywords = relaxed(translated["json_schema"], _is_enforceable)
        _checked([{"json_schema": schema}])
        return {"json_schema": schema}, keywords
    return translated, []


def _is_enforceable(schema: Any) -> bool:
    try:
        _checked([{"json_schema": schema}])
    except _Unenforceable:
        return False
    return True


def _translated(part: Subgrammar) -> dict[str, Any]:
    if part.kind == "json":
        return {"json_schema": {**enforceable(json.loads(part.source)), "x-guidance": _JSON_STYLE}}
    if part.kind == "regex":
        return {"lark_grammar": f"start: /{_library().regex_to_lark(part.source, 'dw')}/"}
    return {"lark_grammar": _library().grammar_from("gbnf", part.source)}


def _checked(grammars: list[dict[str, Any]], **notes: Sequence[object]) -> bytes:
    more = {key: note for key, note in notes.items() if note}  # llguidance ignores these extra keys.
    text = json.dumps({"grammars": grammars, **more}, separators=(",", ":"))
    if len(text) > MAX_GRAMMAR_BYTES:
        raise ValueError(f"its grammar has more than {MAX_GRAMMAR_BYTES} bytes")
    vocabulary, began = byte_table(), time.thread_time()
    matcher = vocabulary.matcher(text)
    matcher.compute_bitmask()
    if matcher.is_error():
        error = matcher.get_error()
        raise ValueError(error) if error.startswith("Unsatisfiable") else _Unenforceable(error)
    if (took := time.thread_time() - began) > min(_BUILD_S + _BUILD_S_PER_BYTE * len(text), _MAX_BUILD_S):
        raise ValueError(f"it is so complex that it would stall other requests for {took:.1f} s")
    return text.encode()


class _Compiled(msgspec.Struct):
    markup: tuple[tuple[int, str], ...] = ()


def _markup_untrusted(grammar: bytes) -> tuple[tuple[int, str], ...]:
    """Return the ids and texts of the control tokens that a compiled grammar can match.

    A malformed grammar gives an empty result, and llguidance reports the error later.
    """
    try:
        markup = msgspec.json.decode(grammar, type=_Compiled).markup
    except (msgspec.DecodeError, ValueError, RecursionError):
        return ()
    return tuple((token, text) for token, text in markup if len(text) <= _MAX_MARKUP_CHARS)


@dataclass(slots=True)
class _Matched:
    matcher: Any
    ids: tuple[int, ...] = ()


class Masks:
    """Computes the masks of allowed tokens for one engine's sessions.

    ``table`` returns the vocabulary. It is called once, when the first grammar is used.
    """

    def __init__(self, vocab_size: int, table: Callable[[], MaskVocabulary]) -> None:
        self._size = vocab_size
        self._table = functools.cache(table)
        self._marked = functools.lru_cache(1)(lambda markup: self._table().with_markup(dict(markup)))
        # Initial matchers are cached, so that the parallel completions of one request build theirs only once.
        self._at_start = functools.lru_cache(_GRAMMAR_CACHE_SIZE)(self._matcher)
        self._sessions: dict[SessionId, _Matched] = {}  # The least recently used session comes first.

    def allowed(
        self, session: SessionId, constraint: Constraint, final: tuple[int, ...], drawn: Sequence[int]
    ) -> bytearray:
        """Return a mask with one byte per token id, which is zero for forbidden tokens. Raises GrammarFailed.

        ``final`` is the response so far. ``drawn`` holds the tokens sampled after it while verifying a draft, which the
        entry node may discard.
        """
        ends = [token for token in constraint.eos_ids if token < self._size]
        if constraint.grammar and not any(token in ends for token in drawn):
            matcher = self._after(session, constraint, final)
            if drawn:
                matcher = matcher.deep_copy()
                matcher.consume_tokens(list(drawn))
            mask = bytearray(matcher.compute_logit_bias()[: self._size + 1])
            if matcher.is_error():
                raise GrammarFailed(matcher.get_error())
            may_end = bool(mask.pop())
        else:
            mask, may_end = bytearray(b"\x01") * self._size, True
        for token in ends:
            mask[token] = 0
        # If the grammar allows no further token, EOS is allowed even before min_tokens.
        if may_end and (len(final) + len(drawn) >= constraint.min_tokens or not any(mask)):
            for token in ends:
                mask[token] = 1
        if mask == bytes(self._size):
            raise GrammarFailed("no token of this model continues the response")
        return mask

    def drop(self, session: SessionId) -> None:
        """Free the grammar matcher of a finished session."""
        self._sessions.pop(session, None)

    def _matcher(self, grammar: bytes) -> Any:
        markup = _markup_untrusted(grammar)
        vocabulary = self._marked(markup) if markup else self._table()
        return vocabulary.matcher(grammar.decode(errors="replace"))

    def _after(self, session: SessionId, constraint: Constraint, ids: tuple[int, ...]) -> Any:
        known = self._sessions.pop(session, None)
        if known is None or ids[: len(known.ids)] != known.ids:
            known = _Matched(self._at_start(constraint.grammar).deep_copy())
        for token in ids[len(known.ids) :]:
            known.matcher.consume_token(token)
        known.ids = ids
        self._sessions[session] = known
        if len(self._sessions) > MAX_MATCHERS:
            self.drop(next(iter(self._sessions)))
        return known.matcher
