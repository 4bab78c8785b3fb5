"""Discovery channels: ways to learn the addresses of other nodes. A channel proves nothing; gossip tries what it finds.

To add one, write a class with the methods of `DiscoveryChannel` in a module of its own, and add a row to `CHANNELS`.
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
        """One line for ``/status``, which shows it under the channel's name."""
        ...

    def announce(self, addresses: tuple[Endpoint, ...]) -> None:
        """Set this node's mesh addresses. Called before `run`, and whenever they change."""
        ...

    async def run(
        self, found: Callable[[Sequence[Endpoint]], None], gone: Callable[[Sequence[Endpoint]], None]
    ) -> None:
        """Report numeric mesh addresses as they appear and disappear, until cancelled.

        Call ``found`` and ``gone`` in trio's thread. Repeats and this node's own addresses are harmless. An exception ends the
        daemon, so show trouble in `state` instead.
        """
        ...


CHANNELS: Final[Mapping[str, Callable[[Config, NodeId, Endpoint], DiscoveryChannel | None]]] = {
    "mdns": mdns_channel,
}
"""By name, a function that makes the channel from the settings, the node id and the bound mesh address; None if it is off."""
