"""Remembers an entry node's recent long prompts, in order to explain prefix cache misses.

The stages report how many tokens they have cached and why they lost the rest. The same tenant's earlier prompts show
how many could have been cached. A prompt that is new to this entry node therefore does not count as a miss. The module
does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from meshd.chain.prefix_cache import thresholds
from meshd.directory import Directory
from meshd.inference.misses import NO_CHECKPOINT
from meshd.inference.schedule import ID_BYTES, same_ids
from meshd.status.documents import CacheMiss
from meshd.status.prompts import MissReason
from meshd.vocabulary import Hop, Route

# The history keeps at most this many prompts.
MAX_PROMPTS: Final = 64
MAX_HISTORY_BYTES: Final = 1 << 20
# Differences in prefix length below this many tokens are ignored, because the cache may round down to a block, and
# unrelated chats share the start of their template.
_MATCH_TOLERANCE_TOKENS: Final = 64
# Changes in this many tokens at the end of a prompt are ignored. Those tokens open the assistant's turn, and the next
# request may render them differently.
_GENERATION_PROMPT_TOKENS: Final = 8
# To detect repeated text, this many excerpts of an old prompt (`_SAMPLE_BYTES` each) are searched for in a new one.
_SAMPLES_PER_COMPARISON: Final = 8
_SAMPLE_BYTES: Final = 16 * ID_BYTES
_MAX_PROMPTS_COMPARED: Final = 4


class StateHolder(NamedTuple):
    """A stage that has prefilled a prompt, and its node's epoch, which changes on restart."""

    hop: Hop
    epoch: int

    def is_in(self, directory: Directory) -> bool:
        """Return whether the engine that prefilled the prompt is still running."""
        member = directory.stage(self.hop)
        if member is None or not member.is_present:
            return False
        offer = member.advert.offer
        return offer.layers is not None and (member.advert.epoch, offer.generation) == (self.epoch, self.hop.generation)


def holders_of(route: Route, directory: Directory) -> tuple[StateHolder, ...]:
    """Return the stages of ``route`` with their nodes' current epochs."""
    return tuple(StateHolder(hop, member.advert.epoch) for hop in route if (member := directory.get(hop.node_id)))


@dataclass(frozen=True, slots=True)
class PastPrompt:
    """A finished request's prompt, with its prefilled token ``ids`` and the stages that cached them.

    ``breaks`` counts the consecutive prompts up to this one that defeated the prefix cache by changing their beginning
    (see `PrefixMatch`).
    """

    tenant: str
    ids: bytes
    holders: tuple[StateHolder, ...]
    ended_at: float
    breaks: int = 0

    def parts_at(self, same: int) -> bool:
        """Return whether a prompt that shares the first ``same`` tokens diverges from this prompt instead of extending it."""
        return same < len(self.ids) // ID_BYTES - _GENERATION_PROMPT_TOKENS


@dataclass(frozen=True, slots=True)
class PrefixMatch:
    """A match between a new prompt and a ``past`` one, which share their first ``same`` tokens.

    ``idle_s`` is the time since the past prompt was used. ``breaks`` counts the consecutive prompts, including this
    one, that changed the prefix but then repeated much of the previous prompt.
    """

    past: PastPrompt
    same: int
    idle_s: float
    breaks: int


class PromptHistory:
    """The recent long prompts of one model.

    The prefix cache keeps a prompt for ``keep_s``. ``needs_checkpoints`` is true if the model's state cannot be
    truncated at an arbitrary token.
    """

    def __init__(self, keep_s: float, *, needs_checkpoints: bool) -> None:
        self._keep_s = keep_s
        self._needs_checkpoints = needs_checkpoints
        self._prompts: list[PastPrompt] = []  # The newest prompt comes first.

    def keep(self, prompt: PastPrompt) -> None:
        """Add a prompt to the history, replacing any earlier prompts that it extends.

        The oldest prompts are dropped if the history exceeds its limits.
        """
        others = (
            past
            for past in self._prompts
            if past.tenant != prompt.tenant or past.parts_at(same_ids(past.ids, prompt.ids))
        )
        self._prompts = [prompt, *others][:MAX_PROMPTS]
        while sum(len(past.ids) for past in self._prompts) > MAX_HISTORY_BYTES:
            self._prompts.pop()

    def compare(self, tenant: str, ids: bytes, now: float) -> PrefixMatch | None:
        """Return the match with the tenant's earlier prompt that shares the longest prefix with ``ids``, or None if
        none is related.
        """
        own = [(past, same_ids(past.ids, ids)) for past in self._prompts if past.tenant == tenant]
        if not own:
            return None
        best, most = max(own, key=lambda pair: pair[1])
        breaks = 0
        if best.parts_at(most):
            # Compare with several earlier prompts, not only the best match. If an app puts a timestamp in its prompt,
            # an older prompt may happen to share more of its digits than the latest one does.
            suspects = [past for past, same in own if same > most - _MATCH_TOLERANCE_TOKENS][:_MAX_PROMPTS_COMPARED]
            breaks = next((past.breaks + 1 for past in suspects if _repeats(ids, past.ids, most)), 0)
        return (
            PrefixMatch(best, most, now - best.ended_at, breaks) if breaks or most >= _MATCH_TOLERANCE_TOKENS else None
        )

    def miss(
        self, like: PrefixMatch, cached: int, route: Route, directory: Directory, lost: str = ""
    ) -> CacheMiss | None:
        """Explain why only ``cached`` tokens were reused on ``route``, or return None if there was no miss.

        ``lost`` is the cause that a stage reported (`Reuse`). It is empty if the stage never had the prompt or runs an
        older release.
        """
        if cached < like.same - _MATCH_TOLERANCE_TOKENS:
            if lost == NO_CHECKPOINT:
                return CacheMiss(cached, MissReason.NO_CHECKPOINT.value)
            if lost:
                return CacheMiss(cached, MissReason.EVICTED.value, lost)
            return CacheMiss(cached, self._why_lost(like, route, directory).value)
        if like.past.parts_at(like.same) and cached <= like.same:
            return CacheMiss(like.same, MissReason.CHANGED.value)
        return None

    def _why_lost(self, like: PrefixMatch, route: Route, directory: Directory) -> MissReason:
        holders = like.past.holders
        if like.idle_s >= self._keep_s:
            return MissReason.EVICTED
        if not all(holder.is_in(directory) for holder in holders):
            return MissReason.HOLDER_GONE
        if tuple(holder.hop for holder in holders) != route:
            return MissReason.OTHER_ROUTE
        if self._needs_checkpoints and like.past.parts_at(like.same):
            return MissReason.NO_CHECKPOINT
        return MissReason.EVICTED


def _repeats(ids: bytes, past: bytes, same: int) -> bool:
    """Return whether ``past`` has a long suffix after its first ``same`` tokens, most of which reappears in ``ids``."""
    start = same * ID_BYTES
    rest = len(past) // ID_BYTES - same
    if rest < max(thresholds.EXPLAIN_TOKENS, same // 2):
        return False
    places = (start + rest * sample // _SAMPLES_PER_COMPARISON * ID_BYTES for sample in range(_SAMPLES_PER_COMPARISON))
    return sum(ids.find(past[at : at + _SAMPLE_BYTES], start) >= 0 for at in places) > _SAMPLES_PER_COMPARISON // 2
