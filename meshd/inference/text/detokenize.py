"""Incremental detokenization and stop-string matching. This module does no I/O.

Tokens cannot be decoded one by one, because a character may span several tokens and some decoders look at adjacent
tokens. Instead, a short window of recent ids is decoded with and without the new ids, and the difference is the new
text. The caller does the decoding: `Detokenizer.add` returns the id lists to decode, and `Detokenizer.feed` takes the
decoded texts.

Invariants:

- However the ids are chunked, the concatenated deltas equal the text of all ids decoded at once, truncated before the
  first stop string. Tokenizers with byte fallback are an exception (see `MAX_HELD_REPLACEMENTS`).
- No delta ends with a replacement character (U+FFFD) that a later token could still turn into a valid character.
- Text that could be the beginning of a stop string is held back, and nothing after a stop string is ever returned.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from meshd.inference.text.reasoning import ReasoningMarkers, ReasoningSplitter

MAX_HELD_REPLACEMENTS = 3
"""At most this many trailing U+FFFD characters are held back, in case the next token completes a character.

Byte-level decoders emit one for an incomplete character. Byte-fallback decoders emit one per byte, and an incomplete
UTF-8 character has at most three bytes. They also turn a complete character into U+FFFD while the next one is
incomplete. Such text does not extend what was already emitted, so it is held back too.
"""

# A shortened detokenization window keeps this many ids, which is enough to resolve a multi-byte character or a leading
# space.
_CONTEXT_IDS = 6
# The detokenization window is shortened when it has more ids than this and its text ends with a whole character.
_MAX_WINDOW_IDS = 16
# If a character is still incomplete after this many calls of `feed`, it is treated as invalid UTF-8 and emitted.
_MAX_INCOMPLETE_FEEDS = 64

REPLACEMENT = "\ufffd"


class StopStrings:
    """Truncates streamed text before the first stop string, however the text is chunked.

    The stop string that *ends* first wins, and the longer one on a tie. This matches a character-by-character scan, so
    token boundaries do not matter.
    """

    def __init__(self, stops: Sequence[str] = ()) -> None:
        self._stops = sorted(set(filter(None, stops)))
        self._held = ""
        self._hidden = set[int]()  # These indices of the buffered text belong to control tokens.
        self.hit: str | None = None

    def push(self, text: str) -> str:
        """Append ``text``, and return the buffered text that can no longer be part of a stop string."""
        if self.hit is not None:
            return ""
        if not self._stops:
            return text
        self._held += text
        held = self._held
        found = [(at + len(stop), at, stop) for stop in self._stops if (at := held.find(stop)) >= 0]
        if found:
            _, at, self.hit = min(found)
            return self._release(at)
        return self._release(next((at for at in range(len(held)) if self._begins_stop(held[at:])), len(held)))

    def push_control(self, spelling: str) -> str:
        """Process a control token, which is never shown, and return any earlier text that is now safe to show.

        The token counts only if a stop string contains it or is a prefix of it. For example, ``user`` does not match
        ``<|user|>``.
        """
        if not any(spelling in stop or (len(stop) > 1 and spelling.startswith(stop)) for stop in self._stops):
            return ""
        self._hidden.update(range(len(self._held), len(self._held) + len(spelling)))
        return self.push(spelling)

    def finish(self) -> str:
        """Flush the buffered text at the end of the response."""
        return self._release(len(self._held)) if self.hit is None else ""

    def _begins_stop(self, text: str) -> bool:
        at = bisect_left(self._stops, text)
        return at < len(self._stops) and self._stops[at].startswith(text)

    def _release(self, end: int) -> str:
        """Remove the held text up to ``end``, and return it without control tokens."""
        text = self._held[:end]
        self._held = self._held[end:]
        if self._hidden:
            text = "".join(char for at, char in enumerate(text) if at not in self._hidden)
            self._hidden = {at - end for at in self._hidden if at >= end}
        return text


class Detokenizer:
    """The incremental detokenizer for one response.

    Call ``delta = d.feed([await text.decode(ids) for ids in d.add(new_ids)])`` for new ids, and ``d.finish()`` at the
    end. After a stop string, ``stopped`` is true and further text is discarded. If ``thoughts`` gives the model's
    reasoning tags, stop strings inside reasoning are ignored.
    """

    def __init__(self, stops: Sequence[str] = (), thoughts: ReasoningMarkers | None = None) -> None:
        self._stops = StopStrings(stops)
        self._splitter = ReasoningSplitter(thoughts) if stops and thoughts else None
        self._ids: list[int] = []  # This window holds the recent ids that can still affect the text.
        # This part of the window's text has been emitted. None means that it must be decoded again.
        self._shown: str | None = ""
        self._known = 0  # While `_shown` is None, this counts the ids in the window that were already emitted.
        self._text = ""  # This holds the decoded text of all ids in `_ids`.
        self._waiting = 0  # This counts the calls of `feed` since the text last ended with a whole character.

    @property
    def stopped(self) -> bool:
        return self._stops.hit is not None

    @property
    def stop(self) -> str | None:
        """The stop string that matched, if any."""
        return self._stops.hit

    @property
    def complete(self) -> bool:
        """Whether the ids so far end with a whole character."""
        return not self._waiting

    def add(self, ids: Sequence[int]) -> list[list[int]]:
        """Append new ids, and return the id lists that the caller must decode and pass to `feed`, in order."""
        self._ids.extend(ids)
        wanted = [list(self._ids)]
        if self._shown is None:
            wanted.insert(0, self._ids[: self._known])
        return wanted

    def feed(self, texts: Sequence[str]) -> str:
        """Take the decoded texts that `add` requested, and return the new output text, which may be empty."""
        *before, self._text = texts
        if self._shown is None:
            (self._shown,) = before
        replaced = len(self._text) - len(self._text.rstrip(REPLACEMENT))
        delta = self._release(len(self._text) - min(replaced, MAX_HELD_REPLACEMENTS))
        if self._shown == self._text:
            self._waiting = 0
            if len(self._ids) > _MAX_WINDOW_IDS:
                self._ids = self._ids[-_CONTEXT_IDS:]
                self._shown, self._known = None, len(self._ids)
        else:
            self._waiting += 1
            if self._waiting >= _MAX_INCOMPLETE_FEEDS:
                delta += self._release(len(self._text))
                self._ids, self._shown, self._text, self._waiting = [], "", "", 0
        return self._before_stop(delta)

    def feed_control(self, spelling: str) -> str:
        """Match a hidden control token's text against the stop strings, even during reasoning, and return any new output."""
        return self._stops.push_control(spelling)

    def finish(self) -> str:
        """Flush the remaining text: an incomplete character as U+FFFD, and any text held back for a stop string."""
        rest = self._release(len(self._text)) if self._shown is not None else ""
        tail = self._before_stop(rest, last=True)
        return tail if self.stopped else tail + self._stops.finish()

    def _before_stop(self, text: str, *, last: bool = False) -> str:
        if self._splitter is None:
            return self._stops.push(text)
        shown = ""
        for span in self._splitter.push(text, last=last):
            if span.answer:
                shown += self._stops.push(span.text)
            elif not self.stopped:
                shown += self._stops.finish() + span.text
        return shown

    def _release(self, end: int) -> str:
        shown = self._shown or ""
        text = self._text[:end]
        if not text.startswith(shown):
            return ""
        self._shown = text
        return text[len(shown) :]
