"""The invariants that can be judged from a record alone. `checks` has those that need a running room."""

import math
from dataclasses import dataclass, field

# A failover may recompute this many tokens beyond those that replication had not yet delivered (docs/recovery.md).
_RECOMPUTED = 256
# These caches are replicated in snapshots, which are further apart during prefill.
_RECOMPUTED_IN_PREFILL = {"hybrid": 2048, "compressed": 2048}
_LOSSES = {"kill", "power cut", "restart", "freeze", "outage", "worker kill", "worker freeze", "OOM kill"}


@dataclass(frozen=True)
class Violation:
    invariant: str
    detail: str

    def __str__(self):
        return f"{self.invariant}: {self.detail}"


@dataclass
class Circumstances:
    """What a step has done to the room, and what the room had promised."""

    # This is the shorter of the contexts that the healthy room advertised before and after the step.
    context: int
    disturbances: list[str] = field(default_factory=list)
    surviving_context: float = math.inf  # The room had stated that chats up to this length survive a failure.
    has_release_taken_over: bool = False  # A released node still lacks the context that it gave up for an earlier loss.
    # These describe the device of the step's first loss, just before that loss.
    replication_lag: int = 0
    was_prefilling: bool = False
    was_unprotected: bool = False

    @property
    def losses(self):
        """The disturbances that have taken layers away."""
        return [kind for kind in self.disturbances if kind in _LOSSES]

    @property
    def exceeds_promise(self):
        """Whether the room has lost more nodes than it can survive. A node with a full disk drops its spares."""
        lacks_spares = self.was_unprotected or "full disk" in self.disturbances
        return len(self.losses) > (0 if lacks_spares else 1)


def judge_response(request, response, expected, circumstances):
    """Return how a response violates an invariant, or None. ``expected`` is a lone node's response."""
    received = f"{request.label} got {len(response.text)} of {len(expected.text)} characters"
    fits = request.tokens <= circumstances.context
    # As in Ollama, a chat that no longer fits loses its oldest turns, and so gets another response.
    is_truncated = request.api == "ollama" and not fits
    if not (is_truncated or expected.text.startswith(response.text)):
        return Violation("wrong tokens", f"{request.label} got {response.text!r}, not {expected.text!r}")
    if not is_truncated and response.logprobs != expected.logprobs[: len(response.logprobs)]:
        return Violation("wrong tokens", f"{request.label} got other log probabilities than from a lone node")
    if response.status == 400:
        return Violation("false 400", f"{received}: {response.error}") if fits else None
    if response.error:
        is_clear = response.status in (200, 502, 503)
        has_lost_memory = circumstances.losses or circumstances.has_release_taken_over
        is_too_long = has_lost_memory and request.tokens > circumstances.surviving_context
        is_allowed = is_clear and (circumstances.exceeds_promise or is_too_long)
        return None if is_allowed else Violation("lost response", f"{received}, and {response.status} {response.error}")
    if (response.text, response.finish) != (expected.text, expected.finish) and (fits or not response.finish):
        return Violation("cut response", f"{received}, and ended with {response.finish!r}")
    return None


def judge_recovery(event, cache, circumstances, spills=True):
    """Return how a `recovered` event violates an invariant, or None.

    Nothing bounds the cost of a second loss, of a chat that is longer than the room has promised to protect, or of a failover
    to a released node, which ``spills`` nothing to disk.
    """
    if not event["exact"]:
        return Violation("inexact failover", f"layers {event['layers']} ({event['reason']})")
    bound = _RECOMPUTED_IN_PREFILL.get(cache, _RECOMPUTED) if circumstances.was_prefilling else _RECOMPUTED
    is_too_long = circumstances.losses and event["replayed_tokens"] > circumstances.surviving_context
    is_bounded = spills and not (circumstances.exceeds_promise or is_too_long)
    if is_bounded and event["replayed_tokens"] > bound + circumstances.replication_lag:
        standby = "spare" if event["from_disk"] else "replica"
        counts = f"recomputed {event['replayed_tokens']} tokens and restored {event['copied_tokens']}"
        return Violation("recomputation", f"a {standby} {counts} ({event['reason']})")
    return None


def was_in_prefill(recovery, events):
    """Return whether the failover behind a `recovered` event began before its response's first token."""
    own = [event for event in events if event.get("session") == recovery["session"]]
    began = [event["t"] for event in own if event["ev"] == "failover" and event["t"] <= recovery["t"]]
    answers = (event for event in own if event["ev"] == "answer")
    first_tokens = (each["t"] - (each["timings"]["total_ms"] - each["timings"]["ttft_ms"]) / 1000 for each in answers)
    return bool(began) and any(max(began) < first_token for first_token in first_tokens)


def judge_log(name, text):
    """Return a violation for the first traceback in a node's log, or None."""
    _, found, rest = text.partition("Traceback (most recent call last)")
    traceback = rest.partition("\n{")[0]
    return Violation("traceback", f"{name}: {traceback[-1500:]}") if found else None
