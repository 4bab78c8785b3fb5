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

from meshd.chain.request import GenerationRequest, NextTurn
from meshd.directory import Directory, Roster
from meshd.errors import MeshdError

log = logging.getLogger(__name__)

PREWARM_DELAY_S: Final = 0.2  # Warming is delayed so that a client's immediate follow-up request finds the room idle.
LOWEST_PRIORITY_RANK: Final = (1 << 62) - 1


def has_time(directory: Directory, request: GenerationRequest) -> bool:
    """Whether the request's nodes are on mains power, and have no other steps waiting."""
    healths = [member.health for node in request.pinned if (member := directory.get(node))]
    return not any(health.on_ac is False or health.jammed or health.queue_depth > 1 for health in healths)


class Prewarmer:
    """Warms the prefix cache for the next turn of this node's most recent chat.

    ``busy`` returns whether the node has running requests, and ``read`` runs the prefill of a request.
    """

    def __init__(
        self, roster: Roster, busy: Callable[[], bool], read: Callable[[GenerationRequest], Awaitable[None]]
    ) -> None:
        self._roster, self._busy, self._read = roster, busy, read
        self._scope = trio.CancelScope()

    def start(self, nursery: trio.Nursery, next_turn: NextTurn) -> None:
        """Start the prefill of ``next_turn``, and cancel any earlier one."""
        self.interrupt()
        self._scope = trio.CancelScope()
        nursery.start_soon(self._warm, next_turn, self._scope)

    def interrupt(self) -> None:
        """Cancel cache warming, because a client's request has arrived."""
        self._scope.cancel()

    async def _warm(self, next_turn: NextTurn, scope: trio.CancelScope) -> None:
        with scope:
            await trio.sleep(PREWARM_DELAY_S)
            try:
                request = None if self._busy() else await next_turn()
                if request is not None and has_time(self._roster.directory, request):
                    await self._read(replace(request, rank=LOWEST_PRIORITY_RANK))
            except MeshdError as error:
                # A failure is harmless here, because the chat's next request repeats the prefill and reports any error.
                log.debug("the next turn is not prepared: %s", error.message)
            except Exception:  # A bug here must not terminate running requests.
                log.exception("preparing the next turn")
