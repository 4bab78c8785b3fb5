"""Prompt lookup decoding: takes draft tokens from earlier text that the response seems to be copying.

The draft is the text that followed the longest match of the response's suffix, and that match is followed until a draft
is rejected. When the model edits a file, copying usually resumes near where it stopped, so short matches there are
preferred. The text in between may be a renamed identifier, and later drafts apply the same rename.

Token ids are stored as one character each, so `str.rfind` can search them with no index, at four bytes per token. This
module does no I/O.
"""

from __future__ import annotations

import struct
import sys
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import cycle, islice
from typing import Final, NamedTuple

# The search matches at most this many trailing tokens, because longer matches do not give better predictions.
MAX_MATCH_TOKENS: Final = 64
_MIN_COPY_STREAK: Final = 4  # This many consecutive correct draft tokens show that the model is copying.
# After an edit, a match of 1, 2, 3 or 4 tokens is accepted if it lies within the corresponding number of tokens from
# the place where the response stopped copying earlier text.
_RESUME_DISTANCES: Final = (8, 64, 512, 2048)
# A match near the place where the response stopped copying is preferred, unless a match elsewhere is longer by more
# than this many tokens.
_NEAR_BONUS: Final = 8
# An edit of at most this many tokens may be treated as a renamed identifier.
_MAX_IDENTIFIER_TOKENS: Final = 8
# This many preceding tokens are stored with a renamed identifier, to recognise where the rename applies.
_RENAME_CONTEXT_TOKENS: Final = 2
# At most this many renamed identifiers are remembered per request.
_MAX_RENAMES: Final = 32
_RETOKENIZE_BATCH_TOKENS: Final = 256  # The response is retokenized in batches of this many tokens.

# Acceptance rates are tracked per bucket of match length. These are the buckets' lower bounds, in tokens.
_MATCH_LENGTHS: Final = (1, 2, 3, 4, 6, 8, 12, 16, 32, MAX_MATCH_TOKENS)
# These acceptance rates, one per bucket, are assumed until real rates have been measured.
_PRIOR_RATES: Final = (0.15, 0.3, 0.45, 0.55, 0.65, 0.8, 0.93, 0.97, 0.99, 0.995)
# These initial acceptance rates apply instead to a match that continues after a small edit.
_PRIOR_RATES_AFTER_EDIT: Final = (0.7, 0.91, 0.93, 0.95, 0.96, 0.97, 0.98, 0.985, 0.99, 0.995)
# An initial acceptance rate is weighted as if it had been measured over enough draft tokens to see this many
# rejections.
_PRIOR_REJECTIONS: Final = 2.0
_STATS_DECAY: Final = 0.9  # The counts of accepted and rejected draft tokens decay by this factor with each rejection.

_ORIGINAL_TEXT: Final = 0  # This is the index of the original prompt and response in the list of searched texts.
# This is the index of the reformatted and retokenized text in the list of searched texts.
_RETOKENIZED_TEXT: Final = 1

Respell = Callable[[Sequence[int], Callable[[Sequence[int]], None]], None]
"""A function that takes token ids and later calls back with each reformatted variant of them (`spellings.py`)."""


class _TextPosition(NamedTuple):
    """A position in a searched text. At a renamed identifier, ``done`` counts the new name's tokens already emitted."""

    text: int
    at: int
    done: int = 0


class _Rename(NamedTuple):
    """An identifier that the response has renamed from ``old`` to ``new`` while copying earlier text.

    Later draft tokens apply the same rename. If that causes a rejection, ``doubted`` is set, and the rename then
    applies only where the identifier follows the tokens in ``before``.
    """

    before: str
    old: str
    new: str
    doubted: bool = False

    def applies(self, text: str, at: int) -> bool:
        is_renamed = self.old in self.new and text.startswith(self.new, at - self.new.index(self.old))
        has_context = not self.doubted or text.endswith(self.before, 0, at)
        return text.startswith(self.old, at) and has_context and not is_renamed


class _Match(NamedTuple):
    """An earlier occurrence of the response's last ``length`` tokens, which ends at ``place``.

    ``resumed`` is True if the match continues a previous one after a small edit.
    """

    place: _TextPosition
    length: int
    resumed: bool = False


class _Break(NamedTuple):
    """The point at which the response stopped copying earlier text.

    ``place`` is the position in that text, and ``written`` is the number of prompt and response tokens at the time.
    """

    place: _TextPosition
    written: int


class _HitRate:
    """The recent acceptance rate for one kind of match."""

    def __init__(self, usual: float) -> None:
        self._wrong = _PRIOR_REJECTIONS
        self._right = _PRIOR_REJECTIONS * usual / (1.0 - usual)

    @property
    def chance(self) -> float:
        return self._right / (self._right + self._wrong)

    def count(self, *, right: bool) -> None:
        if right:
            self._right += 1.0
        else:
            self._right *= _STATS_DECAY
            self._wrong = _STATS_DECAY * self._wrong + 1.0


class LookupDrafts:
    """One request's draft tokens from prompt lookup. Acceptance rates are tracked even while no drafts are sent."""

    source = "text"
    node = None
    guess_s = 0.0

    def __init__(self, respell: Respell | None = None, on_close: Callable[[], None] = lambda: None) -> None:
        self._texts = ["", ""]
        self._respell = respell
        self._on_close = on_close
        self._respelled = 0  # This many tokens have been submitted for retokenization.
        self._match: _Match | None = None
        self._streak = 0  # This counts the correct draft tokens from the current match.
        self._break: _Break | None = None
        # Identifiers that the response has renamed are stored under the first token of their old name.
        self._renames: dict[str, _Rename] = {}
        # A newly detected rename of an identifier is held here until the next few draft tokens confirm it.
        self._unproven: _Rename | None = None
        self._rates = [list(map(_HitRate, usual)) for usual in (_PRIOR_RATES, _PRIOR_RATES_AFTER_EDIT)]

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        match, known = self._behind(ids, ahead)
        return self._rate(match, known).chance if match else 0.0

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        match, known = self._behind(ids, ahead)
        return self._read(match.place, known + most, ahead[known:])[known:] if match else ()

    def close(self) -> None:
        self._on_close()

    # --- drafting -----------------------------------------------------------------------------------------------------

    def _behind(self, ids: Sequence[int], ahead: Sequence[int]) -> tuple[_Match | None, int]:
        """Return the match that predicts what follows the committed ``ids`` and the unverified drafts ``ahead``.

        The second result is the number of that match's tokens that have already been sent as drafts.
        """
        self._follow(ids)
        if not ahead or (self._match and self._read(self._match.place, len(ahead)) == tuple(ahead)):
            return self._match, len(ahead)
        return self._longest(_string(ahead)), 0

    def _read(self, place: _TextPosition, count: int, ahead: Sequence[int] = ()) -> tuple[int, ...]:
        """Return up to ``count`` draft tokens from ``place``. At the end of the response, the text is assumed to repeat."""
        draft_tokens: list[int] = []
        while len(draft_tokens) < count and place.at < len(self._texts[place.text]):
            token, place = self._step(place)
            draft_tokens.append(ord(token))
        return tuple(islice(cycle((*draft_tokens, *ahead)), count) if place.text == _ORIGINAL_TEXT else draft_tokens)

    def _step(self, place: _TextPosition) -> tuple[str, _TextPosition]:
        """Return the draft token at ``place`` (empty at the end of a text) and the next position."""
        text, at, done = place
        rename = self._rename_at(place)
        if rename is None:
            return self._texts[text][at : at + 1], _TextPosition(text, at + 1)
        is_last = done + 1 >= len(rename.new)
        return rename.new[done], _TextPosition(text, at + len(rename.old)) if is_last else _TextPosition(
            text, at, done + 1
        )

    def _rename_at(self, place: _TextPosition) -> _Rename | None:
        text = self._texts[place.text]
        token = text[place.at : place.at + 1]
        rename = self._unproven if self._unproven and self._unproven.old[0] == token else self._renames.get(token)
        return rename if rename and place.done < len(rename.new) and rename.applies(text, place.at) else None

    def _rate(self, match: _Match, more: int = 0) -> _HitRate:
        return self._rates[match.resumed][bisect_right(_MATCH_LENGTHS, match.length + more) - 1]

    # --- tracking the response ----------------------------------------------------------------------------------------

    def _follow(self, ids: Sequence[int]) -> None:
        """Process newly committed tokens. Retokenized variants are requested only once the response starts copying."""
        known = len(self._texts[_ORIGINAL_TEXT])
        if known == len(ids):
            return
        if known:
            for token in _string(ids[known:]):
                self._take(token)
        else:
            self._texts[_ORIGINAL_TEXT] = _string(ids)
            self._search()
        copies = self._match is not None and self._match.length >= _MIN_COPY_STREAK
        is_due = not self._respelled or len(ids) - self._respelled >= _RETOKENIZE_BATCH_TOKENS
        if self._respell and copies and is_due:
            self._respell(ids[self._respelled :], self._add_spelling)
            self._respelled = len(ids)

    def _add_spelling(self, ids: Sequence[int]) -> None:
        self._texts[_RETOKENIZED_TEXT] += _string(ids)

    def _take(self, token: str) -> None:
        """Append a generated token to the searched text, and record whether the current match predicted it."""
        self._texts[_ORIGINAL_TEXT] += token
        if match := self._match:
            draft, behind = self._step(match.place)
            self._rate(match).count(right=draft == token)
            if draft == token:
                self._extend_match(match, behind)
                return
            self._break_off(match)
        self._search()

    def _extend_match(self, match: _Match, place: _TextPosition) -> None:
        self._match = _Match(place, match.length + 1, match.resumed)
        self._streak += 1
        if self._unproven and self._streak == _MIN_COPY_STREAK:
            self._renames[self._unproven.old[0]] = self._unproven
            self._unproven = None
            if len(self._renames) > _MAX_RENAMES:
                del self._renames[next(iter(self._renames))]

    def _break_off(self, match: _Match) -> None:
        if (rename := self._rename_at(match.place)) and rename is not self._unproven:
            del self._renames[rename.old[0]]
            if not rename.doubted:
                self._renames[rename.old[0]] = rename._replace(doubted=True)
        if self._streak >= (_MIN_COPY_STREAK if match.resumed else _MAX_IDENTIFIER_TOKENS):
            self._break = _Break(match.place, len(self._texts[_ORIGINAL_TEXT]) - 1 - match.place.done)

    # --- searching ----------------------------------------------------------------------------------------------------

    def _search(self) -> None:
        """Choose the match from which the next draft tokens are taken."""
        self._streak = 0
        self._unproven = None
        self._match = self._longest()
        if self._match is None or self._break is None:
            return
        near = self._near(self._break)
        if near and near.length + _NEAR_BONUS >= self._match.length:
            self._match = near
            self._unproven = self._replaced(self._break, near)

    def _longest(self, ahead: str = "") -> _Match | None:
        """Return the longest match, preferring the most recent. Each text is scanned backwards once."""
        tail = (self._texts[_ORIGINAL_TEXT][-MAX_MATCH_TOKENS:] + ahead)[-MAX_MATCH_TOKENS:]
        place = None
        length = 0
        for number, text in enumerate(self._texts):
            end = len(text) - 1
            while length < len(tail) and (start := text.rfind(tail[-length - 1 :], 0, end)) >= 0:
                length += 1
                end = start + length
                place = _TextPosition(number, end)
        return _Match(place, length) if place else None

    def _near(self, broken: _Break) -> _Match | None:
        """Return the longest match near the position where the response stopped copying."""
        number, at, _ = broken.place
        own = self._texts[_ORIGINAL_TEXT]
        since = len(own) - broken.written
        end = broken.written if number == _ORIGINAL_TEXT else len(self._texts[number]) - 1
        for length in range(min(since, len(_RESUME_DISTANCES)), 0, -1):
            reach = _RESUME_DISTANCES[length - 1]
            start = self._texts[number].find(own[-length:], at, min(end, at + reach + length))
            if start >= 0 and since <= reach + length:
                is_small_edit = max(start - at, since - length) <= _MAX_IDENTIFIER_TOKENS
                return _Match(_TextPosition(number, start + length), length, resumed=is_small_edit)
        return None

    def _replaced(self, broken: _Break, near: _Match) -> _Rename | None:
        """Return the edit between an interrupted match and its continuation, if it could be a renamed identifier."""
        text = self._texts[near.place.text]
        at = broken.place.at
        old = text[at : near.place.at - near.length]
        new = self._texts[_ORIGINAL_TEXT][broken.written : -near.length]
        if old == new or not near.resumed:
            return None
        # If tokens were only inserted or only deleted, the rest of the renamed identifier is next to the edit. Assume
        # that it is the rarer of the two adjacent tokens.
        if not (old and new):
            left = text[at - 1]
            right = text[at + len(old)]
            if text.count(left) <= text.count(right):
                return _Rename(_context(text, at - 1), left + old, left + new)
            return _Rename(_context(text, at), old + right, new + right)
        return _Rename(_context(text, at), old, new)


def _context(text: str, at: int) -> str:
    return text[max(0, at - _RENAME_CONTEXT_TOKENS) : at]


def _string(ids: Sequence[int]) -> str:
    """Encode token ids as a string with one character per id.

    Ids beyond the Unicode range are clamped: no vocabulary is that large, but a peer may send any id.
    """
    if max(ids, default=0) > sys.maxunicode:
        ids = [min(token, sys.maxunicode) for token in ids]
    return struct.pack(f"<{len(ids)}I", *ids).decode("utf-32-le", "surrogatepass")
