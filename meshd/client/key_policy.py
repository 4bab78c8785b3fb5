"""Decides which addresses may receive a client's API key and prompts over plain HTTP.

After a network change or a new DHCP lease, a node's address may belong to an untrusted host. Before each request to
another machine, the client therefore sends a challenge (`key_proof`), and continues only if the response proves that
the server already knows the key. The dashboard follows the same rule in proof.js.

Older nodes cannot send a proof. An address that has never sent one is still used, but only while this device keeps the
IP address that it had when the client was created.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence

import httpx
import ifaddr

from meshd.vocabulary import Endpoint


class KeyPolicy:
    """Decides whether a request may be sent over plain HTTP.

    It remembers which servers have proved that they know the API key, and which local addresses this device had when
    the client was created.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        plain = (url for url in map(httpx.URL, urls) if url.scheme == "http")
        self._sources = {url.netloc: _source_addresses(url.host) for url in plain}
        self._proven: set[bytes] = set()

    def refusal(self, url: httpx.URL, *, is_proven: bool) -> str:
        """Record whether the server at ``url`` proved that it knows the API key.

        Returns the reason why the request must not be sent, or an empty string if it may be sent.
        """
        if is_proven:
            self._proven.add(url.netloc)
            return ""
        if url.netloc in self._proven:
            return (
                "the server there did not prove that it is still your node, so the request was not sent. "
                "If the node was downgraded, restart this program. "
                "Behind a load balancer, upgrade all nodes or use HTTPS"
            )
        sources = self._sources.get(url.netloc)
        if sources and not sources <= _source_addresses(url.host):
            return (
                "this device has changed its network, so the request was not sent. "
                "If that address is still your node's, restart this program"
            )
        return ""


def _source_addresses(host: str) -> set[str]:
    """Return the local IP addresses from which this device may reach ``host``, without sending a packet.

    The set is empty if there is no route to the host.
    """
    if Endpoint(host, 0).is_loopback:
        return {host}
    try:
        found = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, kind, _, _, address = found[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)
            return {probe.getsockname()[0]}
    except socket.gaierror:
        # For a host name, return all local addresses, because a DNS lookup would block the async client.
        return _own_ipv4_addresses()
    except OSError:
        return set()


def _own_ipv4_addresses() -> set[str]:
    try:
        interfaces = ifaddr.get_adapters()
    except (OSError, AssertionError):  # Android may forbid this, and ifaddr asserts that each address has a netmask.
        return set()
    return {str(address.ip) for interface in interfaces for address in interface.ips if address.is_IPv4}
