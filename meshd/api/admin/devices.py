"""The HTTP routes that control any device in the cluster from any node: ``POST /admin/device`` and ``GET /admin/logs``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Literal, Protocol

from meshd.api.app import Route
from meshd.api.fields import read_json
from meshd.api.http.guards import Right, key_refused
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.directory import Directory, Member
from meshd.errors import CallerError, NotFound

MAX_LOG_LINES: Final = 10_000

DeviceAction = Literal["drain", "resume", "restart", "leave"]
# This maps the action names in the HTTP API to the commands that are sent to the device.
_ACTIONS: Final[dict[str, DeviceAction]] = {
    "drain": "drain",
    "resume": "resume",
    "restart": "restart",
    "remove": "leave",
}


class DeviceOrders(Protocol):
    """Sends commands to the room's devices. `node.devices.DeviceControl` implements this protocol."""

    async def order(self, member: Member, action: DeviceAction) -> list[str] | None:
        """Tell a device to start an action. Raises Conflict, NotReady.

        A device that must leave but is unreachable is blocked instead. In that case, return the names of the devices
        that have not applied the block yet.
        """
        ...


class DeviceLogs(Protocol):
    """Reads the logs of the room's devices; `node.log_file.LogService` implements it."""

    async def read(self, member: Member, count: int, after: int | None) -> tuple[list[str], int]:
        """Return a log's last ``count`` lines, or the lines ``after`` a cursor, and the next cursor. Raises NotReady."""
        ...


class DeviceRoutes:
    """The routes that drain, resume, restart or remove a device, and read its log."""

    def __init__(self, directory: Callable[[], Directory], orders: DeviceOrders, logs: DeviceLogs) -> None:
        self._directory = directory
        self._orders = orders
        self._logs = logs

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [
            Route("GET", "/admin/logs", Right.ADMIN, self._log),
            Route("POST", "/admin/device", Right.ADMIN, self._order),
        ]

    async def _order(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        directory = self._directory()
        if (action := _ACTIONS.get(fields.text("action"))) is None:
            raise CallerError(f"action must be one of {', '.join(_ACTIONS)}", param="action")
        member = _member(directory, fields.text("node"))
        if action == "leave" and not request.proven:
            raise key_refused(
                "this system cannot tell who calls, so removing a device needs `meshd dashboard` or the key"
            )
        unreached = await self._orders.order(member, action)
        name = directory.label(member.node_id)
        return json_response({"node": name, "blocked": unreached is not None, "unreached": unreached or []})

    async def _log(self, request: Request, _writer: Writer) -> Response:
        count = _number(request, "lines", MAX_LOG_LINES)
        after = _number(request, "after", 1 << 40)
        directory = self._directory()
        member = _member(directory, request.query.get("node"))
        lines, cursor = await self._logs.read(member, 100 if count is None else count, after)
        return json_response({"node": directory.label(member.node_id), "lines": lines, "cursor": cursor})


def _member(directory: Directory, name: str | None) -> Member:
    """Return the member called ``name``, or this node if ``name`` is None. Raises NotFound."""
    member = directory.me if name is None else directory.find(name)
    if member is None:
        known = ", ".join(map(directory.label, directory.members))
        raise NotFound(f"the room has no node {str(name)[:80]!r}; it has {known}", param="node")
    return member


def _number(request: Request, name: str, most: int) -> int | None:
    text = request.query.get(name)
    if text is not None and not (text.isascii() and text.isdigit() and len(text) < 16 and int(text) <= most):
        raise CallerError(f"{name} must be a whole number from 0 to {most}", param=name)
    return None if text is None else int(text)
