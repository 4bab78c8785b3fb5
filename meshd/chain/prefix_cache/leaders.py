"""Tracks the long prompts on one entry node, so that requests with a common prefix prefill it only once.

The request that computes the prefix is the leader, and those that wait for it are its followers (see
`shared_prefill.py`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from typing import Final, Protocol

import trio

from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.messages import Follow, ReadSoFar
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids, tenant_key
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.inference.schedule import ID_BYTES, same_ids
from meshd.vocabulary import NodeId, Route

_MAX_FOLLOWERS: Final = 256  # At most this many requests can wait for one request to prefill their common prefix.


def _block_hashes(request: GenerationRequest) -> bytes:
    """Return a short hash for each complete block of the prompt, covering the tenant and all tokens up to that block."""
    running = hashlib.sha256(f"{tenant_key(request.tenant)}{request.pinned}".encode())
    hashes = []
    for end in range(BLOCK_TOKENS, len(request.prompt) + 1, BLOCK_TOKENS):
        running.update(pack_ids(list(request.prompt[end - BLOCK_TOKENS : end])))
        hashes.append(running.digest()[:ID_BYTES])
    return b"".join(hashes)


class PrefillLeader(Protocol):
    """A request that prefills a shared prefix for a waiting request (a follower). ``latest`` is its progress."""

    latest: ReadSoFar

    async def wait(self) -> bool:
        """Wait for the next progress report. Returns False if the request that prefills the prefix has ended."""
        ...

    def release(self) -> None:
        """Allow the request that computed the shared prefix to continue with the rest of its own prompt."""
        ...


class LongPrefill:
    """The prefill progress of a long prompt, whose prefix may be shared with concurrent requests.

    ``forks`` lists the positions at which the prompts of waiting requests diverge from this one. ``on_forks`` is called
    whenever that list changes.
    """

    def __init__(self, request: GenerationRequest) -> None:
        self.request = request
        self.blocks = _block_hashes(request)
        # For each request that waits to reuse a prefix, this lists the token position at which the prefill pauses.
        self.forks: list[int] = []
        self.on_forks: Callable[[], None] = lambda: None
        self.leader: PrefillLeader | None = None
        # This many of the prompt's tokens have been prefilled by another request with the same prefix.
        self.followed = 0
        self.cached: int | None = None  # The cached token count is None until the request's session starts.
        self.read = 0
        self.route: Route = ()
        self.heartbeat = 0
        self.has_ended = False
        self.changed = trio.Event()

    def advance(self, read: int, cached: int | None, route: Route) -> None:
        """Record prefill progress.

        Once this request's session has started, the request whose prefix it reuses is allowed to continue.
        """
        if (read, cached, route) != (self.read, self.cached, self.route):
            self.read = read
            self.cached = cached
            self.route = route
            self._wake_followers()
        if cached is not None:
            self.leave_leader()

    def beat(self, heartbeat: int) -> None:
        if heartbeat != self.heartbeat:
            self.heartbeat = heartbeat
            self._wake_followers()

    def _wake_followers(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def leave_leader(self) -> None:
        if (leader := self.leader) is not None:
            self.leader = None
            leader.release()

    def end(self) -> None:
        self.has_ended = True
        self.changed.set()
        self.leave_leader()

    def report(self, shared: int) -> ReadSoFar:
        """Return a progress report for a waiting request.

        ``shared`` is the length of the common prefix in tokens, rounded down to whole blocks.
        """
        if self.cached is not None and self.cached >= shared and not self.followed:
            return ReadSoFar(self.request.rank, shared, shared, (), ready=True)
        is_at_fork = self.cached is not None and self.read >= min(_fork_of(shared), len(self.request.prompt))
        return ReadSoFar(self.request.rank, shared, min(self.read, shared), self.route, is_at_fork, self.heartbeat)


def _fork_of(shared: int) -> int:
    """Return the end of the cache block in which two prompts diverge, given their ``shared`` whole-block prefix.

    Some engines can also reuse the matching tokens at the start of that block.
    """
    return shared + BLOCK_TOKENS


class LocalLeader:
    """A handle on a local request that is prefilling a shared prefix.

    That request pauses at the end of the prefix until `release` is called.
    """

    def __init__(self, prefill: LongPrefill, shared: int) -> None:
        self._prefill = prefill
        self.latest = prefill.report(shared)
        prefill.forks.append(_fork_of(shared))
        prefill.on_forks()

    async def wait(self) -> bool:
        """Wait until the progress report ``latest`` changes. Returns False if the prefilling request has ended."""
        while (report := self._prefill.report(self.latest.shared)) == self.latest:
            if self._prefill.has_ended:
                return False
            await self._prefill.changed.wait()
        self.latest = report
        return True

    def release(self) -> None:
        self._prefill.forks.remove(_fork_of(self.latest.shared))
        self._prefill.on_forks()


def best_leader(prefills: Iterable[LongPrefill], here: NodeId, ask: Follow, entry: NodeId) -> LocalLeader | None:
    """Return the unfinished local prefill that shares the longest prefix with a request from ``entry``, or None."""
    least = max(ask.least, thresholds.LOCATE_TOKENS)
    shared = {}
    for prefill in prefills:
        may_lead = prefill.cached is not None or (prefill.request.rank, here) < (ask.rank, entry)
        tokens = BLOCK_TOKENS * same_ids(prefill.blocks, ask.blocks)
        has_place = len(prefill.forks) < _MAX_FOLLOWERS
        if may_lead and tokens >= least and has_place and not prefill.report(tokens).ready:
            shared[prefill] = tokens
    best = max(shared, key=shared.__getitem__, default=None)
    return LocalLeader(best, shared[best]) if best else None
