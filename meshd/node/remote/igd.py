"""Finds and calls UPnP internet gateway devices (IGDs) with async-upnp-client.

The library needs asyncio, so each function runs an event loop of its own and blocks. Call them in a worker thread.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
from async_upnp_client.client import UpnpRequester, UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest, HttpResponse
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener
from async_upnp_client.utils import get_local_ip

from meshd.node.remote.router import RouterError, Rule
from meshd.vocabulary import Endpoint

# The search covers both gateway versions. A version 2 device should also respond to a search for version 1, but some do
# not.
_DEVICE_TYPES: Final = tuple(f"urn:schemas-upnp-org:device:InternetGatewayDevice:{version}" for version in (1, 2))
_SERVICE_TYPES: Final = tuple(f"urn:schemas-upnp-org:service:WAN{kind}Connection:" for kind in ("IP", "PPP"))
_SEARCH_S: Final = 1  # A UPnP device may delay its response to a discovery search by this long.
_REQUEST_TIMEOUT_S: Final = 4.0
_DESCRIPTION_TIMEOUT_S: Final = 10.0
# At most this many UPnP devices are examined on each network.
_MAX_DEVICES: Final = 16
_MAX_RESPONSE_BYTES: Final = 256 << 10

_log = logging.getLogger(__name__)


class Igd:
    """One WAN connection of a router. Implements `Router`."""

    def __init__(self, service: UpnpService, local_host: str) -> None:
        self._service = service
        self.host = urlsplit(service.control_url).hostname or ""
        self.local_host = local_host
        self.udn = service.device.root_device.udn[:100]

    def wan_host(self) -> str:
        with _router_errors():
            text = self._call("GetExternalIPAddress").get("NewExternalIPAddress")
        with suppress(ValueError):
            address = ipaddress.IPv4Address(str(text).strip())
            return "" if address.is_unspecified else str(address)
        return ""

    def look_up(self, port: int, protocol: str) -> Rule:
        with _router_errors():
            return _rule_untrusted(self._call("GetSpecificPortMappingEntry", **_rule_key(port, protocol)))

    def add(self, port: int, protocol: str, rule: Rule) -> None:
        with _router_errors():
            self._call(
                "AddPortMapping",
                **_rule_key(port, protocol),
                NewInternalPort=rule.target.port,
                NewInternalClient=rule.target.host,
                NewEnabled=rule.enabled,
                NewPortMappingDescription=rule.description,
                NewLeaseDuration=rule.lease_s,
            )

    def delete(self, port: int, protocol: str) -> None:
        with _router_errors():
            self._call("DeletePortMapping", **_rule_key(port, protocol))

    def _call(self, action: str, **arguments: Any) -> Mapping[str, Any]:
        return asyncio.run(self._service.action(action).async_call(**arguments))


def discover(local_hosts: Sequence[str]) -> list[Igd]:
    """Discover the UPnP routers on the networks of the IPv4 addresses ``local_hosts``, ordered like those addresses."""

    async def on_all_networks() -> list[Igd]:
        searches = await asyncio.gather(*map(_search, local_hosts))
        devices = [_describe(url, host) for host, urls in zip(local_hosts, searches, strict=True) for url in urls]
        return [router for routers in await asyncio.gather(*devices) for router in routers]

    return asyncio.run(on_all_networks())


async def _search(local_host: str) -> list[str]:
    """Return the description URLs of the devices that answer an SSDP search."""
    urls: set[str] = set()

    def on_response(headers: Mapping[str, Any]) -> None:
        if len(urls) < _MAX_DEVICES and (url := _location_untrusted(headers)):
            urls.add(url)

    make_listener = partial(SsdpSearchListener, callback=on_response, source=(local_host, 0), timeout=_SEARCH_S)
    listeners = [make_listener(search_target=device_type) for device_type in _DEVICE_TYPES]
    try:
        with ExitStack() as stack:
            for listener in listeners:
                await listener.async_start()
                stack.callback(listener.async_stop)
            for _ in range(2):  # Wi-Fi often loses a multicast packet.
                for listener in listeners:
                    listener.async_search()
                await asyncio.sleep(_SEARCH_S)
    except OSError as error:
        _log.info("no UPnP search is possible from %s: %s", local_host, error)
    return sorted(urls)


async def _describe(url: str, local_host: str) -> list[Igd]:
    """Return the WAN connections of the device at ``url``. A TV or a printer has none."""
    try:
        with _router_errors():
            if Endpoint(local_host, 0).is_any:
                local_host = get_local_ip(url)
            factory = UpnpFactory(_Requester(local_host), non_strict=True, on_post_receive_service_spec=_or_empty)
            device = await asyncio.wait_for(factory.async_create_device(url), _DESCRIPTION_TIMEOUT_S)
    except RouterError as error:
        _log.info("the UPnP device at %r cannot be read: %s", url, error)
        return []
    return [Igd(each, local_host) for each in device.all_services if each.service_type.startswith(_SERVICE_TYPES)]


class _Requester(UpnpRequester):
    """An HTTP client that limits the response size and does not follow redirects.

    It sends from ``local_host``, because routers accept a port mapping only from the host that the mapping points to.
    """

    def __init__(self, local_host: str) -> None:
        self._local_host = local_host

    async def async_http_request(self, http_request: HttpRequest) -> HttpResponse:
        connector = aiohttp.TCPConnector(local_addr=(self._local_host, 0))
        async with (
            aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(_REQUEST_TIMEOUT_S)) as session,
            session.request(
                http_request.method,
                http_request.url,
                headers=http_request.headers,
                data=http_request.body,
                allow_redirects=False,
            ) as response,
        ):
            return HttpResponse(response.status, response.headers, await _body_untrusted(response))


async def _body_untrusted(response: aiohttp.ClientResponse) -> str:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > _MAX_RESPONSE_BYTES:
            raise ValueError(f"more than {_MAX_RESPONSE_BYTES} bytes")
    return body.decode(errors="replace").strip(" \t\r\n\0")


def _location_untrusted(headers: Mapping[str, Any]) -> str | None:
    """Return the URL in an SSDP response, unless it points to a host other than the sender."""
    url = str(headers.get("location", ""))
    with suppress(ValueError):
        if urlsplit(url).hostname == headers["_host"]:
            return url
    return None


def _rule_untrusted(fields: Mapping[str, Any]) -> Rule:
    return Rule(
        Endpoint(_printable(fields["NewInternalClient"]), int(fields["NewInternalPort"])),
        _printable(fields.get("NewPortMappingDescription", "")),
        int(fields.get("NewLeaseDuration", 0)),
        bool(fields.get("NewEnabled", True)),
    )


def _rule_key(port: int, protocol: str) -> dict[str, Any]:
    return {"NewRemoteHost": "", "NewExternalPort": port, "NewProtocol": protocol}


def _or_empty(response: HttpResponse) -> HttpResponse:
    """Replace a failed response for a UPnP service description with an empty, successful one.

    Otherwise one broken, unrelated service would make the whole router unusable.
    """
    return response if response.status_code == HTTPStatus.OK else HttpResponse(HTTPStatus.OK, {}, "")


@contextmanager
def _router_errors() -> Iterator[None]:
    try:
        yield
    except UpnpActionError as error:
        message = f"error {error.error_code} {error.error_desc or ''}"
        raise RouterError(_printable(message), error.error_code) from error
    except Exception as error:  # For malformed XML, async-upnp-client also raises built-in exceptions.
        raise RouterError(_printable(error) or type(error).__name__) from error


def _printable(value: object) -> str:
    return "".join(filter(str.isprintable, str(value)[:100])).strip()
