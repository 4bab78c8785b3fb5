"""Draft tokens from the model's multi-token prediction (MTP) head. This module does no I/O.

The head runs on the exit stage, because it needs the last layer's hidden state. Each step requests a number of draft
tokens, which return with the sampled token or after it (`Step.first_drafts`). An exit stage with a head reports its
drafting time in every reply; other exit stages are never asked for drafts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.chain.drafts.guesses import Drafts, Wake
from meshd.chain.messages import Reply
from meshd.chain.request import GenerationRequest
from meshd.vocabulary import Route

_PRIOR_ACCEPTANCE_RATE: Final = 0.8  # This acceptance rate is assumed before any is measured.
_PRIOR_WEIGHT: Final = 2.0  # The assumed rate counts as this many observed draft tokens.
# The acceptance counts decay by this factor per token. The estimate thus returns to its prior, and an MTP head that
# performed poorly is eventually tried again.
_STATS_DECAY: Final = 0.99


class HeadDrafts:
    """One request's draft tokens from the model's multi-token prediction (MTP) head.

    ``guess_s`` is the time per draft token in seconds, or 0 if the last stage has no MTP head. ``anew`` is True if the
    route includes an older release, in which case a sampled token is returned only after all its drafts have been
    computed.
    """

    source = "head"
    node = None

    def __init__(self) -> None:
        self.guess_s = 0.0
        self.anew = False
        self._step = (-1, -1)  # This is the attempt and sequence number of the last reply.
        self._start = 0  # This many tokens were committed when the last reply arrived.
        self._draft_tokens: tuple[int, ...] = ()
        # This maps each future token position to the first draft token proposed for it. Only that proposal is sent for
        # verification.
        self._open: dict[int, int] = {}
        self._tried = self._right = 0.0

    @property
    def share(self) -> float:
        """The recent acceptance rate of the head's draft tokens."""
        return (self._right + _PRIOR_ACCEPTANCE_RATE * _PRIOR_WEIGHT) / (self._tried + _PRIOR_WEIGHT)

    def heard(self, ids: Sequence[int], reply: Reply) -> None:
        """Score earlier draft tokens against the committed ``ids``, and store the new drafts in ``reply``."""
        for position in range(self._start or len(ids), len(ids)):
            draft = self._open.pop(position, None)
            self._tried = _STATS_DECAY * self._tried + (draft is not None)
            self._right = _STATS_DECAY * self._right + (draft == ids[position])
            if draft != ids[position]:
                self._open.clear()
        self.anew = not reply.drafts_follow
        self.guess_s = reply.draft_ms / 1000.0
        self._start = len(ids)
        self._step = reply.attempt, reply.seq
        self.extend(reply)

    def extend(self, reply: Reply) -> bool:
        """Store the draft tokens of ``reply`` if it belongs to the latest step, and return whether it does."""
        if (reply.attempt, reply.seq) != self._step:
            return False
        self._draft_tokens = reply.drafts
        for position, draft in enumerate(reply.drafts, self._start):
            if self._open.setdefault(position, draft) != draft:
                break
        return True

    def chance(self, ids: Sequence[int], ahead: Sequence[int]) -> float:
        return self.share if self.propose(ids, ahead, 1) else 0.0

    def propose(self, ids: Sequence[int], ahead: Sequence[int], most: int) -> tuple[int, ...]:
        given = len(ids) - self._start + len(ahead)
        if given >= len(self._draft_tokens) or (*ids[self._start :], *ahead) != self._draft_tokens[:given]:
            return ()
        return self._draft_tokens[given : given + most]

    def close(self) -> None:
        """Do nothing, because the exit stage frees the head's state with the session."""


def own_head(_request: GenerationRequest, _wake: Wake, _route: Route) -> Drafts:
    """Create one request's source of draft tokens from the model's multi-token prediction (MTP) head."""
    return HeadDrafts()
