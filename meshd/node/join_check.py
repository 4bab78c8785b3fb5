"""Diagnoses failures to join a cluster: rejects an HTTP port in ``--join``, and logs what was tried if no peer is
found.

Users often give the HTTP port instead of the mesh port, and the join would then wait forever. The default HTTP port is
rejected when the flag is parsed. Other ports are tested with an HTTP request, but only after `HTTP_PROBE_DELAY_S`
without any peer, so a successful join costs nothing. An address that does not respond is not an error, because the
first node may list nodes that start later.
"""

from __future__ import annotations

import json
import platform
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import trio

from meshd.errors import MeshdError, UsageError
from meshd.links.handshake import ClosedWithoutKey, NoPlainLink
from meshd.vocabulary import MESH_PORT, Endpoint

# If no peer has responded after this long, each --join address is tested to see whether it is an HTTP port.
HTTP_PROBE_DELAY_S: Final = 1.0
HTTP_PROBE_TIMEOUT_S: Final = 2.0
JOIN_WARNING_DELAY_S: Final = 5.0
DISCOVERY_WARNING_DELAY_S: Final = 15.0
# When testing whether a --join address is an HTTP port, stop reading its response after this many bytes.
MAX_BYTES: Final = 64 * 1024
_FIREWALL_HINTS: Final = {
    "Darwin": " (macOS must allow it: System Settings > Privacy & Security > Local Network)",
    "Windows": " (Windows Firewall must allow Python, and the network's profile must be Private)",
}


class JoinCheck:
    """Logs warnings while no peer has responded, that is, while ``heard`` returns False.

    1. After `JOIN_WARNING_DELAY_S`, ``tell`` receives the errors from calling ``dial`` on each address.
    2. After `DISCOVERY_WARNING_DELAY_S`, it receives per-interface results from ``survey``, which is None if mDNS is off.
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        heard: Callable[[], bool],
        tell: Callable[[str], None],
        dial: Callable[[Endpoint], Awaitable[object]],
        survey: Callable[[], Awaitable[Sequence[str]]] | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._heard = heard
        self._tell = tell
        self._dial = dial
        self._survey = survey
        self.looking = survey is not None  # This stays true until `DISCOVERY_WARNING_DELAY_S` seconds have passed.
        self._silent = False
        self._searched = ""
        self._failures: list[MeshdError] = []

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings about failed joins or discovery, which are shown until a peer responds."""
        if self._heard():
            return ()
        return tuple(text for text in (self._silence() if self._silent else "", self._searched) if text)

    async def run(self) -> None:
        """Test the ``--join`` addresses, and diagnose mDNS discovery if no peer responds.

        If an address is an HTTP port, raise a UsageError that names the correct mesh port.
        """
        alone_at = trio.current_time() + DISCOVERY_WARNING_DELAY_S
        if self._endpoints:
            await self._try_endpoints()
        if self._survey is not None:
            await trio.sleep_until(alone_at)
            if not self._heard():
                await self._search(self._survey)
            self.looking = False

    async def _search(self, survey: Callable[[], Awaitable[Sequence[str]]]) -> None:
        try:
            tried = "; ".join(await survey()) or "no interface has an address"
        except OSError as error:
            tried = f"the interfaces cannot be read ({error.strerror or error})"
        self._searched = (
            f"no other node is found. mDNS packets by interface: {tried}. If a node runs on another device, does `meshd key show`"
            " print the same there? Where the network drops mDNS, name that node: meshd start --join HOST:8091"
        ) + _FIREWALL_HINTS.get(platform.system(), "")
        if not self._heard():
            self._tell(self._searched)

    async def _try_endpoints(self) -> None:
        silent_at = trio.current_time() + JOIN_WARNING_DELAY_S
        await trio.sleep(HTTP_PROBE_DELAY_S)
        for endpoint in self._endpoints:
            if self._heard():
                return
            await _refuse_http_port(endpoint)
        await trio.sleep_until(silent_at)
        if not self._heard():
            self._failures = [error for endpoint in self._endpoints if (error := await self._failure(endpoint))]
        self._silent = not self._heard()
        if self._silent:
            self._tell(self._silence())

    async def _failure(self, endpoint: Endpoint) -> MeshdError | None:
        """Return why dialling ``endpoint`` fails, or None if it succeeds."""
        try:
            await self._dial(endpoint)
        except MeshdError as error:
            return error
        return None

    def _silence(self) -> str:
        where = ", ".join(map(str, self._endpoints))
        reasons = "; ".join(error.message for error in self._failures)
        names_remedy = any(isinstance(error, ClosedWithoutKey | NoPlainLink) for error in self._failures)
        if names_remedy:
            return f"no node answered at {where} (--join); still trying: {reasons}"
        return (  # The hint mentions the mesh key, because a node with a different key does not respond at all.
            f"no node answered at {where} (--join); still trying{reasons and ': '}{reasons}. Is a node there, is its mesh port"
            " open for UDP and TCP, and does `meshd key show` say the same on both?"
        ) + _FIREWALL_HINTS.get(platform.system(), "")


async def _refuse_http_port(endpoint: Endpoint) -> None:
    answer = await _ask(endpoint)
    if answer.startswith(b"HTTP/1."):
        port = mesh_port_untrusted(answer)
        mesh = f"{endpoint.host}:{MESH_PORT} by default" if port is None else str(Endpoint(endpoint.host, port))
        raise UsageError(f"--join: {str(endpoint)!r} is an HTTP port; give the mesh port, {mesh}")


def mesh_port_untrusted(answer: bytes) -> int | None:
    """Return the mesh port in a ``/status`` response, or None."""
    try:
        document = json.loads(answer.partition(b"\r\n\r\n")[2])
        return Endpoint.parse(document["mesh"], MESH_PORT).port
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError):
        return None


async def _ask(endpoint: Endpoint) -> bytes:
    """Return the raw HTTP response to ``GET /status``, or empty bytes if none arrives in time."""
    got = b""
    with trio.move_on_after(HTTP_PROBE_TIMEOUT_S):
        try:
            async with await trio.open_tcp_stream(endpoint.host, endpoint.port) as stream:
                host = str(endpoint).encode("ascii", "replace")
                await stream.send_all(b"GET /status HTTP/1.1\r\nHost: " + host + b"\r\nConnection: close\r\n\r\n")
                async for data in stream:
                    got += data
                    if len(got) > MAX_BYTES:
                        break
        except (OSError, trio.BrokenResourceError):
            pass  # Nothing is listening at this address, and gossip will keep retrying.
    return got
