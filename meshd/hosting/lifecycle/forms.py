"""Handles a model that some nodes store whole and others sharded (its two *forms*, see `models/formats/forms.py`).

Nodes with different forms share only weights: each treats the other as an entry node without memory. Older releases are
unaware of forms, so sharded nodes hide their layers from them while any node has the whole form. If no node with the
whole form can hold the model, the up-to-date ones fetch the sharded form from a peer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Directory, Member, Roster
from meshd.errors import MeshdError, ModelNotFound
from meshd.hosting.wakeup import Wakeup
from meshd.links.interface import Links
from meshd.links.rpc import ask_peer
from meshd.models.formats.manifest import NEWEST_FORMAT, parse_manifest_untrusted
from meshd.models.sharing.fetch import OFFER_TIMEOUT_S
from meshd.models.sharing.messages import ManifestRequest, ShareOffer
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.planning.footprint import Footprint
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.planning.verdict import TooLarge, judge
from meshd.vocabulary import Advert, ModelSpec, NodeId

log = logging.getLogger(__name__)

# If no peer has supplied the manifest of the sharded model, the node asks again after this long.
RETRY_S: Final = 30.0


def with_form(view: Directory, digest: str, *, divided: bool) -> list[Member]:
    """Return the present members that store the model in the given form, sharded (``divided``) or whole."""
    here = (member for member in view.members.values() if member.is_here)
    return [each for each in here if each.advert.offer.digest == digest and each.advert.offer.divided == divided]


def drops_whole_form(spec: ModelSpec, whole: Sequence[Advert], me: NodeId, settings: ElectionSettings) -> bool:
    """Return whether this node should switch to the sharded form, because no node in ``whole`` can hold the model.

    The result is false until this node appears in ``whole``, because its capacity is unknown before it has chosen a
    device. The switch is permanent, so it depends only on memory and not on free disk space.
    """
    if all(advert.node_id != me for advert in whole) or any(advert.offer.assigned for advert in whole):
        return False
    room = Room.of_sizes((advert.capability.capacity_mb for advert in whole), settings)
    return isinstance(judge(room, Footprint(spec, stride=spec.num_layers)), TooLarge)


class FormService:
    """Handles a model that some nodes store whole and others store sharded.

    ``roster`` lists the room's members with their advertisements for that model.
    """

    def __init__(
        self, roster: Roster, links: Links, config: Config, local: LocalModel, advertise: Callable[[], None]
    ) -> None:
        self._advertise = advertise
        self._roster = roster
        self._links = links
        self._store = ModelStore(config.store, config.state)
        self._settings = ElectionSettings.of(config)
        self._local = local
        # These members store the model sharded while this node stores it whole, or the other way round.
        self._others: list[Member] = []
        self._routes_changed = Wakeup()
        self._routes_changed.follow_routes(roster)
        roster.changed.subscribe(self._note_other_form)

    @property
    def conceals(self) -> bool:
        """Whether the advertisement hides this node's sharded layers from older releases (`Offer.concealed`)."""
        return self._local.divided and bool(self._others)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning for ``/status`` if some nodes store the model whole and others store it sharded."""
        if not self._others:
            return ()
        name = self._local.spec.name
        nodes = ", ".join(sorted(member.advert.name for member in self._others))
        forms = f"sharded here and whole on {nodes}" if self._local.divided else f"whole here and sharded on {nodes}"
        return (
            (
                f"{name} is stored {forms}, so they cannot serve requests together: "
                "upgrade all, delete it and pull it again"
            ),
        )

    def suits(self, peer: NodeId) -> bool:
        """Return whether a peer stores the model in the same form (whole or sharded) as this node.

        Only then are the peer's reference outputs (qspec) valid here. An unknown peer is assumed to store the model
        whole.
        """
        member = self._roster.directory.get(peer)
        return self._local.divided == (member is not None and member.advert.offer.divided)

    async def run(self) -> None:
        """Handle peers that store the model in a different form. Run this in the model host's nursery.

        A node with the sharded form hides its layers from older releases while any peer has the whole form. A node with
        the whole form switches to the sharded form if the model is too large for a single node.
        """
        if self._local.divided:
            await self._conceal_while_mixed()
        else:
            await self._divide_if_too_large()

    async def _conceal_while_mixed(self) -> None:
        while True:
            await self._routes_changed.until(lambda: self.conceals)
            self._advertise()
            await self._routes_changed.until(lambda: not self.conceals)
            self._advertise()

    async def _divide_if_too_large(self) -> None:
        """Wait until the model proves too large for any single node, and then fetch its sharded manifest from a peer.

        Once the manifest is stored, this returns, and the reconciliation loop restarts the model in its sharded form.
        """
        while True:
            await self._routes_changed.until(lambda: bool(self._others))
            for member in self._others if self._is_too_large() else ():
                try:
                    return await self._take_from(member.node_id)
                except (MeshdError, trio.TooSlowError) as error:
                    log.warning("%s did not report how to shard the model: %r", member.advert.name, error)
            await self._routes_changed.wait(RETRY_S)

    def _note_other_form(self, view: Directory) -> None:
        self._others = with_form(view, self._local.spec.digest, divided=not self._local.divided)

    def _is_too_large(self) -> bool:
        spec = self._local.spec
        whole = with_form(self._roster.directory, spec.digest, divided=False)
        return drops_whole_form(spec, [member.advert for member in whole], self._roster.self_id, self._settings)

    async def _take_from(self, peer: NodeId) -> None:
        spec = self._local.spec
        request = ManifestRequest(spec.digest, NEWEST_FORMAT).message()
        with trio.fail_after(OFFER_TIMEOUT_S):
            answer = await ask_peer(self._links, peer, request, bulk=True, half_close=True)
        text = ShareOffer.read_untrusted(answer).manifest if answer else b""
        manifest = await trio.to_thread.run_sync(parse_manifest_untrusted, text)
        if not manifest.divided:
            raise ModelNotFound("its store has it whole")
        await trio.to_thread.run_sync(self._store.change_form, spec.digest, manifest)
        log.info("%s is sharded from now on, since no device holds it whole", spec.name)
