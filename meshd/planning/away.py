"""Pure functions that detect whether this device is remote from its room, such as a laptop on a trip.

A single device at a second site looks the same as a travelling one. A remote device therefore withholds its layers only
for models that the other nodes can hold without it.
"""

from __future__ import annotations

from meshd.directory import REMOTE_RTT_MS, Directory, Member
from meshd.planning.footprint import Footprint
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.planning.verdict import Fits, judge
from meshd.status.coverage import missing


def is_away(directory: Directory) -> bool:
    """Return whether this node is remote from the rest of its cluster, like a laptop on a trip.

    It must have no nearby peer. In addition, it must either connect through a peer's public port, or have a battery
    while some distant peer has none.
    """
    me = directory.me
    peers = [peer for peer in directory.peers if peer.is_here]
    if me is None or me.advert.outside or any(map(_is_nearby, peers)):
        return False
    comes_from_outside = any(peer.advert.outside and peer.source not in peer.advert.addresses for peer in peers)
    has_left_them = _is_portable(me) and any(peer.far_ms and not _is_portable(peer) for peer in peers)
    return comes_from_outside or has_left_them


def _is_nearby(peer: Member) -> bool:
    """Return whether a peer has low latency, or at least responds on the LAN, as a peer on slow Wi-Fi does."""
    if peer.rtt_ms is not None and peer.rtt_ms < REMOTE_RTT_MS and not peer.far_ms:
        return True
    is_on_lan = peer.source is not None and peer.source in peer.advert.addresses[:1] and not peer.source.is_public
    is_this_device = peer.source is not None and peer.source.is_loopback
    return is_this_device or (is_on_lan and not peer.one_way)


def _is_portable(member: Member) -> bool:
    return member.health.battery_pct is not None


def stands_aside(directory: Directory, model: Footprint, settings: ElectionSettings) -> bool:
    """Return whether this node should hold no layers of a model, because it is remote and its peers suffice.

    A failed peer's layers still count as covered while other nodes serve them from disk.
    """
    if not is_away(directory):
        return False
    digest = model.spec.digest
    others = [peer for peer in directory.peers if peer.advert.may_hold(digest) and peer.admitted is not False]
    present = [peer for peer in others if peer.is_here]
    stages = [stage.advert.offer.layers for peer in present for stage in (peer, *peer.spares)]
    can_answer = not missing(filter(None, stages), model.spec.whole)
    offers = [peer.advert.offer for peer in (others if can_answer else present)]
    held = [offer.layers for offer in offers if offer.layers]
    if not missing(held, model.spec.whole):
        return True
    # Peers may still load the missing layers if none holds layers yet, or if one is loading. Otherwise their ranges may
    # have been set manually, and the missing layers may never be loaded.
    may_complete = not held or any(offer.loading for offer in offers)
    return may_complete and isinstance(judge(Room.of_members(others, settings, digest), model), Fits)


def runs_far_away(directory: Directory, digest: str) -> bool:
    """Whether every token of a model would have to travel to another site and back."""
    holders = [m for m in directory.members.values() if m.is_here and m.advert.offer.digest == digest]
    holders = [m for m in holders if m.advert.offer.layers]
    if any(holder.node_id == directory.self_id for holder in holders):
        return False
    return (bool(holders) and all(holder.far_ms for holder in holders)) or is_away(directory)


def has_current_entry(directory: Directory, digest: str) -> bool:
    """Return whether some peer accepts API requests for this model and runs a recent enough meshd version.

    Older versions lack some API routes and ignore newer settings.
    """
    offers = (peer.advert.offer for peer in directory.peers if peer.is_here and peer.advert.entry)
    return any(offer.digest == digest and offer.has_all_api_routes for offer in offers)


def can_serve_alone(directory: Directory, digest: str) -> bool:
    """Whether this node has the tokenizer and all layers of a model. An empty ``digest`` means its first model."""
    if directory.me is None:
        return False
    advert = directory.me.advert.focused(digest)
    return advert.entry and advert.offer.layers is not None and len(advert.offer.layers) == advert.offer.num_layers
