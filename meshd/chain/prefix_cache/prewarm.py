"""Cache warming: while the user reads a response, the room prefills it as the next turn will render it.

Chat templates strip reasoning from the history and rewrite tool calls, so the KV state from generation may not be
reusable. Warming is an ordinary one-token request with the lowest priority. Any other request on this entry node
cancels it, and the work done so far is kept.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import trio

from meshd.background import BackgroundScheduler
from meshd.background_policy import BackgroundJob, accepts_optional_work
from meshd.chain.request import GenerationRequest, NextTurn
from meshd.directory import Roster
from meshd.errors import MeshdError

log = logging.getLogger(__name__)

LOWEST_PRIORITY_RANK: Final = (1 << 62) - 1


class Prewarmer:
    """Warms the prefix cache for the next turn of this node's most recent chat.

    ``read`` runs the prefill of a request.
    """

    def __init__(
        self, roster: Roster, background: BackgroundScheduler, read: Callable[[GenerationRequest], Awaitable[None]]
    ) -> None:
        self._roster = roster
        self._background = background
        self._read = read
        self._scope = trio.CancelScope()

    def start(self, nursery: trio.Nursery, next_turn: NextTurn) -> None:
        """Start the prefill of ``next_turn``, and cancel any earlier one."""
        self.interrupt()
        self._scope = trio.CancelScope()
        nursery.start_soon(self._warm, next_turn, self._scope)

    def interrupt(self) -> None:
        """Cancel cache warming, because a client's request has arrived."""
        self._scope.cancel()

    def _route_has_time(self, request: GenerationRequest) -> bool:
        members = map(self._roster.directory.get, request.pinned)
        return all(accepts_optional_work(member.health) for member in members if member)

    async def _warm(self, next_turn: NextTurn, scope: trio.CancelScope) -> None:
        with scope:
            try:
                async with self._background.turn(BackgroundJob.PREWARM):
                    request = await next_turn()
                    if request is not None and self._route_has_time(request):
                        await self._read(replace(request, rank=LOWEST_PRIORITY_RANK))
            except MeshdError as error:
                # A failure is harmless here, because the chat's next request repeats the prefill and reports any error.
                log.debug("the next turn is not prepared: %s", error.message)
            except Exception:  # A bug here must not terminate running requests.
                log.exception("preparing the next turn")
