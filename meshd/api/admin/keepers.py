"""The route that lets ``meshd pull`` spread a download over several nodes' disks (see `node/keeper.py`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from meshd.api.app import Route
from meshd.api.http.guards import Right
from meshd.api.http.message import Request, Response, Writer
from meshd.errors import BadFrame, CallerError
from meshd.models.spread import messages
from meshd.vocabulary import NodeId


class KeeperRoute:
    """The route that relays the requests of ``meshd pull`` to a keeper, a node that stores part of a download.

    ``ask`` takes a node id and a request, and returns the keeper's serialised response. The id None means this node.
    """

    def __init__(self, ask: Callable[[NodeId | None, messages.KeeperRequest], Awaitable[bytes]]) -> None:
        self._ask = ask

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [Route("POST", messages.ROUTE, Right.ADMIN, self._post, body_bytes=messages.MESSAGE_CAP_BYTES)]

    async def _post(self, request: Request, _writer: Writer) -> Response:
        try:
            asked = messages.request_untrusted(request.body)
        except BadFrame as error:
            raise CallerError(f"the body is no request of `meshd pull`: {error.message}") from None
        node = NodeId(request.query["node"]) if "node" in request.query else None
        return Response(200, await self._ask(node, asked), (("Content-Type", "application/msgpack"),))
