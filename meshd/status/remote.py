"""Describes the ports that members have opened to the internet, for ``/status`` and the CLI."""

from __future__ import annotations

from datetime import UTC, datetime

from msgspec import UNSET

from meshd.status.documents import OpenPort
from meshd.vocabulary import Advert


def open_port(name: str, advert: Advert) -> OpenPort:
    """Return the public port that the member ``name`` advertises."""
    reached = advert.outside_reached
    if reached is None:
        return OpenPort(name, str(advert.outside))
    return OpenPort(name, str(advert.outside), datetime.fromtimestamp(reached, UTC) if reached else None)


def describe_open_port(port: OpenPort) -> str:
    """Return a line that says where a port is, and when it was last reached from the internet."""
    where = f"{port.node} accepts remote devices at {port.address}"
    if port.last_reached is UNSET:
        return where
    if port.last_reached is None:
        return f"{where}; not reached from outside yet"
    return f"{where}; last reached from outside on {port.last_reached:%Y-%m-%d at %H:%M} UTC"
