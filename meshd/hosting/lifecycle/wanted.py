"""Pure functions that compute which models this node should serve.

There are five sources, in this order:

1. The node's settings (``--model``).
2. Models that an operator loaded, which persist across restarts.
3. Name conflicts, which may give one of those names to another digest (`name_conflicts`).
4. The model list, which fills the remaining slots.
5. The peers' most common model, if the node has none of its own.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from meshd.directory import Directory
from meshd.gossip.room_list.messages import ListRecord
from meshd.hosting.lifecycle.name_conflicts import name_conflicts, prevailing
from meshd.hosting.lifecycle.situation import Origin, OwnEntry, Situation, SlotPhase, SlotState
from meshd.models.hash_model import is_hash_model
from meshd.models.names import find_model
from meshd.vocabulary import MAX_MODELS, LayerRange, Offer, stored_name


@dataclass(frozen=True, slots=True)
class DesiredModel:
    """A model that this node should serve."""

    name: str
    given: str  # This is the ``--model`` argument, or "" if only the digest is known.
    origin: Origin
    digest: str = ""  # An empty digest accepts whichever model the name resolves to.
    dtype: str = "auto"  # A listed model's name already includes its dtype.
    layers: LayerRange | None = None  # If this is None, the room assigns this node's layers automatically.
    # This is True if the model is on the room's model list, but the local store does not have it under that name yet.
    awaits_files: bool = False


def wanted(situation: Situation) -> dict[str, DesiredModel]:
    """Return the models that this node should serve, keyed by name."""
    models = {own.name: _own(own, situation) for own in situation.own_models if _is_still_wanted(own, situation)}
    for record in _chosen(situation, own_names=list(models)):
        models.setdefault(record.model.served_name, _listed(record, situation))
    offer = _to_adopt(situation, list(models.values()))
    if offer is not None and _is_free(models.get(offer.model), offer, situation):
        models[offer.model] = DesiredModel(offer.model, "", Origin.OWN, offer.digest, situation.config.dtype)
    if name := _pinned_name(situation, list(models.values())):
        models[name] = replace(models[name], layers=situation.config.layers)
    return models


# --- the node's own models --------------------------------------------------------------------------------------------


def _is_still_wanted(own: OwnEntry, situation: Situation) -> bool:
    """Return whether the node should keep serving a model independently of the room's model list.

    It should not if the model duplicates another of the node's models. A model that was picked up from peers is handed
    over to the model list once it appears there.
    """
    slot = situation.slot_named(own.name)
    if slot is None:
        return True
    if _is_duplicate(slot, situation):
        return False
    list_takes_over = own.adopted and situation.config.follows_room
    return not (list_takes_over and any(situation.slot_of(each.model) is slot for each in situation.table.listed()))


def _is_duplicate(slot: SlotState, situation: Situation) -> bool:
    """Return whether an earlier slot has the same model and is not about to stop."""
    own_names = {own.name for own in situation.own_models}
    earlier = situation.slots[: situation.slots.index(slot)]
    lasting = (each for each in earlier if each.origin is Origin.LIST or each.name in own_names)
    return bool(slot.digest) and any(
        each.digest == slot.digest and each.phase is not SlotPhase.STOPPING for each in lasting
    )


def _own(own: OwnEntry, situation: Situation) -> DesiredModel:
    slot = situation.slot_named(own.name)
    digest = _expected_digest(slot, situation) if slot else ""
    return DesiredModel(own.name, own.given, own.origin, digest, own.dtype)


def is_contested(slot: SlotState, directory: Directory) -> bool:
    """Return whether the room serves a different model under this slot's name.

    Synthetic test models are exempt, because they may differ by seed.
    """
    if is_hash_model(slot.name):
        return False
    sides = name_conflicts(directory, slot.name)
    return len(sides) > 1 and slot.digest in sides


def _expected_digest(slot: SlotState, situation: Situation) -> str:
    """Return the digest that a slot's name should resolve to.

    In a name conflict, the most recently pulled model wins. If that is unknown, `prevailing` decides.
    """
    if not is_contested(slot, situation.directory):
        return slot.digest
    sides = name_conflicts(situation.directory, slot.name)
    latest = situation.table.latest_digest(slot.name)
    if latest in sides:
        return latest
    return prevailing(sides) or slot.digest


# --- the model list ---------------------------------------------------------------------------------------------------


def takes_part(record: ListRecord, situation: Situation) -> bool:
    """Return whether this node's settings allow it to serve a model from the room's model list.

    A node that sets ``--layers`` but names no model serves only the first listed model.
    """
    config = situation.config
    if config.room_models is not None or config.follows_room:
        return config.follows_room
    if situation.joined:
        return record.model.name in situation.joined
    has_own = config.model is not None or bool(situation.own_models)
    return not has_own and record is situation.table.listed()[0]


def may_serve(record: ListRecord, situation: Situation) -> bool:
    """Whether this node would serve a listed model, if it had a free slot."""
    return takes_part(record, situation) and record.model.name not in situation.declined


def _chosen(situation: Situation, own_names: list[str]) -> list[ListRecord]:
    own_digests = {slot.digest for slot in situation.slots if slot.name in own_names}

    def is_candidate(record: ListRecord) -> bool:
        is_own = record.model.served_name in own_names or record.model.digest in own_digests
        return not is_own and may_serve(record, situation)

    return situation.table.chosen(MAX_MODELS - len(own_names), is_candidate)


def _listed(record: ListRecord, situation: Situation) -> DesiredModel:
    model = record.model
    return DesiredModel(
        model.served_name, model.given, Origin.LIST, model.digest, awaits_files=not situation.is_stored(record)
    )


# --- adopting the peers' model ----------------------------------------------------------------------------------------


def _to_adopt(situation: Situation, models: list[DesiredModel]) -> Offer | None:
    """Return the peers' model that this node should adopt, or None.

    A node without models of its own helps to serve the model that its peers were configured with.
    """
    config = situation.config
    has_own = config.model is not None or any(model.origin is not Origin.LIST for model in models)
    if has_own or len(models) >= MAX_MODELS:
        return None
    offer = most_served_offer(situation.directory)
    is_empty = all(model.awaits_files for model in models)
    if offer is None or (is_empty and not situation.has_served):
        return offer
    # Do not pick up the peers' model if this node has unloaded its last model, or if its ``--layers`` setting already
    # applies to another one.
    if is_empty or config.layers is not None:
        return None
    is_lists_business = any(record.model.digest == offer.digest for record in situation.table.records())
    # A model is picked up from peers only once, so that it does not come back after an operator unloads it.
    if is_lists_business or offer.digest in situation.adopted:
        return None
    return offer


def _is_free(listed: DesiredModel | None, offer: Offer, situation: Situation) -> bool:
    """Return whether this node may start serving its peers' model under the name that they use.

    An entry on the room's model list reserves the name, unless that entry's files cannot be fetched. The list is not
    changed, so the name reverts to the listed files when they arrive.
    """
    if listed is None:
        return True
    is_stuck = listed.awaits_files and listed.name in situation.unavailable
    return is_stuck and listed.digest != offer.digest and situation.slot_named(listed.name) is None


def most_served_offer(directory: Directory, name: str | None = None) -> Offer | None:
    """Return an offer of the model that most peers serve under ``name``, or as their first model if no name is given.

    Dead and departed members are ignored, because their stale advertisements remain after a model change.
    """
    adverts = [peer.advert for peer in directory.peers if peer.is_here and peer.incompatible is None]
    if name is None:
        public = [advert.offers[0] for advert in adverts if advert.offers and not advert.offers[0].private]
        chat_models = [offer for offer in public if not offer.task]
        offers = chat_models or public
    else:
        every = [offer for advert in adverts for offer in advert.offers]
        meant = find_model(stored_name(name), [stored_name(offer.model) for offer in every])
        offers = [offer for offer in every if stored_name(offer.model) == meant]
    digests = [offer.digest for offer in offers if offer.digest]
    most_served = max(sorted(set(digests)), key=digests.count, default=None)
    return next((offer for offer in offers if offer.digest == most_served), None)


# --- pinned layers ----------------------------------------------------------------------------------------------------


def _pinned_name(situation: Situation, models: list[DesiredModel]) -> str:
    """Return the name of the model that ``--layers`` applies to, or "".

    This is the first model loaded on an empty node, unless the settings name a different one.
    """
    if situation.config.layers is None:
        return ""
    present = [slot for slot in situation.slots if slot.phase is not SlotPhase.FAILED and not slot.is_adopting]
    if present:
        pinned = {slot.name for slot in present if slot.layers is not None}
        return next((model.name for model in models if model.name in pinned), "")
    first = next((model for model in models if not model.awaits_files), None)
    if first is None or situation.config.models[:1] not in ((), (first.given,)):
        return ""
    return first.name
