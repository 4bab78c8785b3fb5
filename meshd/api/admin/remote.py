"""The routes of ``meshd remote`` and ``meshd join HOST``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec

from meshd.api.app import Route
from meshd.api.fields import read_json
from meshd.api.http.guards import Right, key_refused
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.config_parsers import mesh_addresses, outside_address
from meshd.errors import CallerError
from meshd.status.documents import RemoteStatus
from meshd.vocabulary import Endpoint


class Remote(Protocol):
    """Controls access to this node from the internet. `node.remote.service.RemoteService` implements this protocol."""

    def status(self) -> RemoteStatus: ...

    async def turn_on(self, address: Endpoint | None) -> str: ...

    async def turn_off(self) -> None: ...


class Gate(Protocol):
    """Blocks or allows connections from remote members. `node.remote.gate.RemoteGate` implements this protocol."""

    async def close(self) -> list[str]: ...

    def open(self) -> None: ...

    def other_ways_in(self) -> list[str]: ...


class RemoteRoutes:
    """The routes that show, enable and disable remote access.

    ``restarts_for_key`` creates a mesh key and restarts the node if it has no key, and returns whether it did so.
    """

    def __init__(
        self, remote: Remote, gate: Gate, restarts_for_key: Callable[[], bool], mesh: Endpoint, http: Endpoint
    ) -> None:
        self._remote = remote
        self._gate = gate
        self._restarts_for_key = restarts_for_key
        self._mesh = mesh
        self._http = http

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [
            Route("GET", "/admin/remote", Right.ADMIN, self._show),
            Route("POST", "/admin/remote", Right.ADMIN, self._switch),
        ]

    async def _show(self, _request: Request, _writer: Writer) -> Response:
        return json_response(msgspec.to_builtins(self._remote.status()))

    async def _switch(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        if not fields.given("on") or fields.document.keys() - {"on", "address"}:
            raise CallerError("this takes on, which is true or false, and optionally address")
        if not fields.flag("on"):
            return json_response(msgspec.to_builtins(await self._turn_off()))
        address = self._address(fields.text("address")) if fields.given("address") else None
        if not request.proven:
            raise key_refused("this system cannot tell who calls, so opening a port needs `meshd remote` or the key")
        if self._restarts_for_key():
            return json_response({"restarts": True})
        notice = await self._remote.turn_on(address)
        self._gate.open()
        status = self._remote.status()
        if notice:
            status = msgspec.structs.replace(status, problem=f"UPnP is not used: {notice}")
        return json_response(msgspec.to_builtins(status))

    async def _turn_off(self) -> RemoteStatus:
        try:
            # Disconnect remote peers first, because removing the router's port mapping may take seconds.
            disconnected = await self._gate.close()
        finally:
            await self._remote.turn_off()
        exposed = self._gate.other_ways_in()
        return msgspec.structs.replace(self._remote.status(), disconnected=disconnected, exposed=exposed)

    def _address(self, text: str) -> Endpoint:
        """Parse a public address. The returned port is 0 if the text has no port."""
        try:
            address = outside_address(text, self._mesh.port)
        except ValueError as error:
            raise CallerError(f"address: {error}", param="address") from None
        if address.port == self._http.port:
            remedy = f"forward only the mesh port, {self._mesh.port}"
            raise CallerError(f"{address.port} is the HTTP port, which must stay closed: {remedy}", param="address")
        return Endpoint.parse(text, 0)


class JoinRoute:
    """The route that connects a running node to a peer's address. ``join`` returns once connected, or raises."""

    def __init__(self, join: Callable[[Endpoint], Awaitable[None]]) -> None:
        self._join = join

    def routes(self) -> list[Route]:
        """Return the route for the API's table."""
        return [Route("POST", "/admin/join", Right.ADMIN, self._connect)]

    async def _connect(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        if fields.document.keys() != {"address"}:
            raise CallerError("this takes only address, which is HOST or HOST:PORT")
        try:
            address, *others = mesh_addresses(fields.text("address"))
        except ValueError as error:
            raise CallerError(f"address: {error}", param="address") from None
        if others:
            raise CallerError("address: give only one", param="address")
        await self._join(address)
        return json_response({"address": str(address)})
