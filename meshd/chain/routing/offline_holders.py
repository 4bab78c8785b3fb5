"""Identifies the offline devices that held a model's missing layers, for errors, the model list and the doctor.

Gossip remembers a failed or departed member and its last advertisement for 15 minutes. After that, no device is named.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, UnsetType

from meshd.chain.routing.black_holes import black_hole_among
from meshd.directory import Directory, Member
from meshd.errors import NO_REPLICA, StageUnavailable
from meshd.status.documents import GoneReport
from meshd.vocabulary import LayerRange

_MAX_NAMED_DEVICES: Final = 3  # A message names this many devices and only counts the rest.


@dataclass(frozen=True, slots=True)
class GoneHolder:
    """A device that has failed or left. ``gone_s`` is the time since its last packet, or None if none arrived here."""

    name: str
    host: str
    layers: LayerRange
    gone_s: float | None
    # This is True if the device was reached over the internet, so the network path may have failed rather than the
    # device.
    is_remote: bool = False

    def words(self, *, address: bool) -> str:
        where = f" ({self.host})" if address and self.host else ""
        since = "is gone" if self.gone_s is None else f"has been gone for {_duration(self.gone_s)}"
        return f"{self.name}{where} held layers {self.layers} and {since}"


def gone_holders(directory: Directory, digest: str, missing: Sequence[LayerRange]) -> list[GoneHolder]:
    """Return the offline devices that held some of a model's ``missing`` layers, most recently seen first."""
    found = []
    has_lost_home = any(map(_is_silent_gateway, directory.peers))
    for member in directory.focused(digest).peers:
        offer, layers = member.advert.offer, member.advert.offer.layers
        if member.is_present or member.beacon_only or offer.digest != digest or layers is None:
            continue
        if any(layers.overlaps(gap) for gap in missing):
            address = member.source or next(iter(member.advert.addresses), None)
            name = directory.label(member.node_id)
            is_remote = has_lost_home and member.is_dead
            found.append(GoneHolder(name, address.host if address else "", layers, member.last_heard_s, is_remote))
    return sorted(found, key=lambda each: (each.gone_s is None, each.gone_s or 0.0))


def _is_silent_gateway(member: Member) -> bool:
    was_on_lan = member.source in member.advert.addresses
    return member.advert.outside is not None and member.is_dead and not was_on_lan


def describe_gone(gone: Sequence[GoneHolder], *, addresses: bool = True) -> str:
    """Return a phrase for an error message that lists the offline devices and the layers that they held."""
    more = [f"and {len(gone) - _MAX_NAMED_DEVICES} more"] if len(gone) > _MAX_NAMED_DEVICES else []
    return "; ".join([*(each.words(address=addresses) for each in gone[:_MAX_NAMED_DEVICES]), *more])


def remedy(gone: Sequence[GoneHolder]) -> str:
    """Return advice on how to bring the dead or departed devices back."""
    if any(each.is_remote for each in gone):
        return (
            "the home network does not answer at its public address, which may have "
            "changed; `meshd doctor` looks for the cause"
        )
    return f"switch {'it' if len(gone) == 1 else 'them'} on, or run `meshd restart` there"


def gone_report(gone: Sequence[GoneHolder]) -> GoneReport | UnsetType:
    """Return the ``gone`` field of a model's JSON status, which is unset if there are no offline devices."""
    if not gone:
        return UNSET
    return GoneReport([each.name for each in gone], describe_gone(gone), remedy(gone))


def black_hole_of_model(directory: Directory, digest: str) -> str:
    """Return an error message if a link between the nodes serving a model drops large packets, and otherwise "".

    The check covers this node and the nodes that hold or are loading the model.
    """
    holders = (peer.node_id for peer in directory.focused(digest).peers if peer.advert.offer.assigned)
    return black_hole_among({directory.self_id, *holders}, directory.get)


def explained(error: StageUnavailable, directory: Directory, digest: str) -> StageUnavailable:
    """Return ``error`` with a cause and a remedy added, unless it already names a cause.

    Network addresses are omitted, because guest users can see the message.
    """
    if error.has_cause:
        return error
    gone = gone_holders(directory, digest, error.missing)
    if not gone and (broken := black_hole_of_model(directory, digest)):
        return StageUnavailable(error.missing, why=broken, retry_after_s=error.retry_after_s)
    if error.pending:
        return error
    cause = f"{describe_gone(gone, addresses=False)}: {remedy(gone)}" if gone else "`meshd doctor` looks for the cause"
    return StageUnavailable(error.missing, why=f"{NO_REPLICA}. {cause}", retry_after_s=error.retry_after_s)


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds // 60:.0f} min"
