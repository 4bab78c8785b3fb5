"""Discovery channels find the addresses of other nodes. Their results are unverified hints, which gossip then probes.

To add a channel, implement `DiscoveryChannel` in a new module and register it in `CHANNELS`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

from meshd.config import Config
from meshd.gossip.mdns import mdns_channel
from meshd.vocabulary import Endpoint, NodeId


class DiscoveryChannel(Protocol):
    """The interface of a mechanism that discovers other nodes' addresses, such as mDNS."""

    @property
    def state(self) -> str:
        """A one-line description of the channel's state, which ``/status`` shows under the channel's name."""
        ...

    def announce(self, addresses: tuple[Endpoint, ...]) -> None:
        """Set this node's mesh addresses. Called before `run`, and whenever they change."""
        ...

    async def run(
        self, found: Callable[[Sequence[Endpoint]], None], gone: Callable[[Sequence[Endpoint]], None]
    ) -> None:
        """Report other nodes' IP addresses and mesh ports as they appear and disappear, until cancelled.

        ``found`` and ``gone`` must be called in trio's thread. It is harmless to report duplicates or this node's own
        addresses. An exception terminates the daemon, so report errors through `state` instead.
        """
        ...


CHANNELS: Final[Mapping[str, Callable[[Config, NodeId, Endpoint], DiscoveryChannel | None]]] = {
    "mdns": mdns_channel,
}
"""The channel factories by name. Each takes the settings, node id and bound address, and returns None if disabled."""
