"""The room's list as apps see it: the state of each model, and the request that loads a model which no node serves."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio
from msgspec import UNSET, structs

from meshd.api import views
from meshd.api.hive import present_members, view_of
from meshd.api.node import ApiNode
from meshd.chain.context import advertised_context
from meshd.chain.routing.gone import GoneHolder, gone_holders, gone_report, gone_words, remedy
from meshd.config import Config
from meshd.directory import Directory
from meshd.errors import DeadlineExceeded, ModelNotFound, NotReady
from meshd.gossip.room_list.messages import MAX_RECORDS, KnownModel, ListRecord, PullState
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.left_out import LeftOut
from meshd.hosting.list_editor import ListEditor
from meshd.hosting.residency import ResidencyService
from meshd.hosting.service import HostingService
from meshd.models.names import find_model
from meshd.models.presets import Preset
from meshd.models.typed_names import labels
from meshd.status.documents import ListedEntry, NodeRemark
from meshd.status.model import NO_REASON, ListedFacts, ModelState, Reason, ReasonCode, judge_listed
from meshd.vocabulary import MAX_MODELS, MB, LayerRange

LOOK_S: Final = 0.25
STALL_S: Final = 150.0
FAILED_S: Final = 5.0  # the reports of other nodes may be older than the request
USE_S: Final = 60.0  # between two notes that a model is in use


@dataclass(frozen=True, slots=True)
class Standing:
    """How far a model is from answering. ``taken``: a node takes requests for it.

    ``gone``: the devices that held the missing layers of a failed model. That they are gone for longer is no change.
    """

    state: ModelState
    replicas: int = 0
    progress: float | None = None
    reason: Reason = NO_REASON
    taken: bool = False
    gone: Sequence[GoneHolder] = field(default=(), compare=False)

    def words(self, *, addresses: bool = True) -> str:
        """The reason, after the devices whose return would mend it."""
        if not self.gone:
            return self.reason.text
        return f"{gone_words(self.gone, addresses=addresses)}: {remedy(self.gone)}. Until then {self.reason.text}"


class HostingNode(ApiNode, Protocol):
    """What `RoomModels` needs of `node.status.ThisNode`."""

    leaving: bool
    residency: ResidencyService

    def directory(self) -> Directory: ...


class RoomModels:
    """Implements `OnDemand`."""

    def __init__(
        self,
        node: HostingNode,
        *,
        config: Config,
        model_list: ListService,
        hosting: HostingService,
        editor: ListEditor,
        left_out: LeftOut,
    ) -> None:
        self._node = node
        self._config = config
        self._list = model_list
        self._hosting = hosting
        self._hosts = hosting.hosts
        self._editor = editor
        self._left_out = left_out
        self._arrived: dict[str, tuple[str, int]] = {}  # the digest and the ``asked`` with which a name last answered
        self._used_at: dict[str, float] = {}
        self._typed: dict[str, str] = {}

    async def known(self, *, unlisted: bool) -> Sequence[KnownModel]:
        await self._hosting.look()
        listed, offered = {record.model.name for record in self._list.table.listed()}, self._editor.offered()
        known = [
            each for name, each in self._editor.known().items() if name in listed or (unlisted and name not in offered)
        ]
        return [structs.replace(each, context=self._expected_context(each)) for each in known]

    def sees(self) -> bool:
        return any(each.sees for each in self._editor.known().values())

    def shown_names(self, names: Sequence[str]) -> dict[str, str]:
        """See `OnDemand.shown_names`. A name stays when the device on which it was typed has gone."""
        for _, report in reversed(self._list.reports()):  # this node's own word comes last
            self._typed |= report.typed if report else {}
        self._typed = dict(list(self._typed.items())[-MAX_RECORDS:])
        return labels(names, self._typed)

    async def preset(self, model: str, digest: str) -> Preset:
        """See `OnDemand.preset`. The name in the request decides, since several may mean the same weights."""
        if not self._hosting.presets.any():
            return Preset()
        known = self._editor.known()
        served = [name for name, offered in self._editor.offered().items() if offered == digest]
        name = find_model(model, [*known, *self._names_served()]) or next(iter(served), "")
        is_known = name in known and known[name].digest == digest
        return await self._hosting.presets.of(name, known[name].files if is_known else digest)

    def _expected_context(self, known: KnownModel) -> int:
        """What a node that has a model's files expects the room to hold of it, else the model's own context."""
        said = (report.contexts.get(known.digest) for _, report in self._list.reports() if report)
        return min(filter(None, said), default=known.context)

    def rows(self) -> list[ListedEntry]:
        """The models of ``GET /mesh/models``: the list, then what is on its way onto it."""
        rows = {record.model.name: self._row(record) for record in self._list.table.listed()}
        for member, report in self._list.reports():
            for pull in report.pulls if report else ():
                rows.setdefault(pull.name, _pull_row(pull, self._node.directory().label(member.node_id)))
        return list(rows.values())

    def _row(self, record: ListRecord) -> ListedEntry:
        known, standing = record.model, self.standing(record.model)
        host = self._hosts.host_of(known)
        if host and (spec := host.served.spec):
            context = host.chain.context_length(spec)
        else:
            context = advertised_context(self._node.directory(), known.digest, known.num_layers)
            context = context or self._expected_context(known)
        return ListedEntry(
            name=known.name,
            digest=known.digest,
            state=standing.state,
            context_length=context,
            replicas=standing.replicas,
            left_out=[NodeRemark(name, why.text) for name, why in (self._left_out.reasons(known.digest) or {}).items()],
            progress=UNSET if standing.progress is None else round(standing.progress, 3),
            reason=standing.words() or UNSET,
            reason_code=standing.reason.code or UNSET,
            gone=gone_report(standing.gone),
        )

    def standing(self, known: KnownModel) -> Standing:
        """Gather what `judge_listed` needs, and add the figures that go with its verdict."""
        view = view_of(self._node.models(), known.digest)
        hive = views.hive_document(*view, known.digest)
        taken = bool(hive.entries)
        left_out = self._left_out.reasons(known.digest) or {}
        facts = ListedFacts(
            answers=hive.is_whole and taken,
            idle=hive.idle,
            awaited=views.is_awaited(present_members(view[0].focused(known.digest))),
            arrives=hive.has_model and not hive.absent,
            hosted=hive.has_model or self._is_chosen(known),
            troubles=left_out.values(),
            shortage=self._shortage(known, left_out),
        )
        status = judge_listed(facts)
        if status.state == ModelState.READY:
            return Standing(status.state, hive.min_replicas, taken=True)
        if status.state == ModelState.FAILED:
            lost = hive.absent or [LayerRange(0, max(known.num_layers, 1))]
            gone = gone_holders(self._node.directory(), known.digest, lost)
            return Standing(status.state, reason=status.reason, gone=gone)
        progress = None
        if status.state == ModelState.LOADING:
            is_held_up = hive.idle or bool(status.reason)
            progress = 0.0 if is_held_up else hive.loaded_share
        return Standing(status.state, progress=progress, reason=status.reason, taken=taken and hive.idle)

    def _is_chosen(self, known: KnownModel) -> bool:
        """Whether nodes are about to serve a model that none offers yet."""
        if self._hosts.slot_of(known) is not None:
            return True
        chosen = self._list.table.chosen(MAX_MODELS, lambda _record: True)  # by a node without models of its own
        return any(record.model.digest == known.digest for record in chosen)

    def _shortage(self, known: KnownModel, left_out: dict[str, Reason]) -> str:
        """Why the nodes that take part cannot hold a model; "" if they may."""
        able = self._left_out.others(known.digest)
        if self._node.leaving or self._node.directory().me is None:
            return ""  # it may only be restarting
        if any(not each.advert.offer.digest and not each.advert.capability.capacity_mb for each in able):
            return ""  # a node that has unloaded its last model shows its memory with the next one
        holds_mb = sum(member.advert.capability.capacity_mb for member in able) * (1 - self._config.kv_reserve)
        short_mb = math.ceil(known.size_bytes / MB - holds_mb)
        # Layers are whole and further models have their processes, so the sum is only a lower bound. The plan knows better.
        host = self._hosts.host_of(known)
        if short_mb <= 0 and not (host is not None and self._node.residency.too_large(host)):
            return ""
        others = "".join(f". {name} takes no part: {why.text}" for name, why in left_out.items())
        if not able:
            return f"no device can serve it{others}"
        short = f"is {short_mb} MB short" if short_mb > 0 else "has too little memory for its layers"
        return f"the room {short}: `meshd invite` adds a device, and `meshd run` offers models that fit{others}"

    # --- requests -----------------------------------------------------------------------------------------------------

    async def wake(self, model: str, deadline_s: float | None, *, may_list: bool) -> str:
        """See `OnDemand.wake`."""
        if not model:
            self._hosting.choose_default()  # it may have loaded a moment ago
        known = self._meant(model)
        if known is None and model and not self._served(model):
            await self._hosting.look()  # it may have been pulled a moment ago
            known = self._meant(model)
        if known is None:
            return model
        self._note_use(known.name)
        if not self._has_arrived(known):
            with trio.move_on_after(math.inf if deadline_s is None else deadline_s) as limit:
                known = await self._wait(known, may_list=may_list)
            if limit.cancelled_caught:
                raise DeadlineExceeded(f"the request's deadline came while it waited for {known.name} to load")
        slot = self._hosts.slot_of(known)
        return slot.name if slot is not None else known.digest

    def _served(self, model: str) -> bool:
        return find_model(model, self._names_served()) is not None

    def _names_served(self) -> list[str]:
        return [*(each.name for each in self._node.models() if each.name), *self._editor.offered()]

    def _meant(self, model: str) -> KnownModel | None:
        """The model that the list decides on. None for one that nodes serve by their own settings, or that nobody knows."""
        known, served = self._editor.known(), self._names_served()
        if not model:
            model = next(iter([*served, *(record.model.name for record in self._list.table.last_run_first())]), "")
        name = find_model(model, [*known, *served]) or find_model(model, served) or ""
        record = self._list.table.get(name)
        if record is not None and (record.listed or self._hosting.is_changing(name)):
            return record.model
        return known.get(name) if name not in served else None

    def _key(self, known: KnownModel) -> tuple[str, int]:
        record = self._list.table.get(known.name)
        return known.digest, record.asked if record else 0

    def _has_arrived(self, known: KnownModel) -> bool:
        """Once a model has answered, a gap in it is a failure like any other, which the chain deals with."""
        if self._arrived.get(known.name) != self._key(known) or self._hosting.is_changing(known.served_name):
            return False
        stopped = any(
            report and report.trouble(known.name).code == ReasonCode.STOPPED for _, report in self._list.reports()
        )
        return not stopped and known.digest in self._editor.offered().values()

    async def _wait(self, known: KnownModel, *, may_list: bool) -> KnownModel:
        """Wait until a node takes requests for the model, and return what its name means by then."""
        before, since, woken = None, 0.0, False
        while True:
            record, now = self._list.table.get(known.name), trio.current_time()
            if woken and not (record and record.listed) and self._hosts.slot_of(known) is None:
                raise NotReady(f"{known.name} was taken off the room's list meanwhile")
            known = record.model if record and record.listed else known
            standing = self.standing(known)
            if standing.taken and not self._hosting.is_changing(known.served_name):
                self._arrived[known.name] = self._key(known)
                return known
            if standing.state == ModelState.IDLE and not woken:
                if not (may_list or (record and record.listed)):
                    why = f"is not on the room's list, which this key may not change: `meshd run {known.name}` adds it"
                    raise ModelNotFound(f"{known.name} {why}", param="model")
                woken = True
                await self._editor.wake(known)
            if standing != before:
                before, since = standing, now
            if standing.state == ModelState.FAILED and now - since >= FAILED_S:
                raise NotReady(f"{known.name} cannot be loaded: {standing.words(addresses=False)}")
            if now - since >= STALL_S:
                raise NotReady(f"{known.name} has not advanced for {STALL_S:g} s; `meshd doctor` looks for the cause")
            await trio.sleep(LOOK_S)

    def _note_use(self, name: str) -> None:
        """Of more models than a node has places for, it serves those that were used last."""
        listed, now = self._list.table.listed(), trio.current_time()
        if len(listed) < 2 or now - self._used_at.get(name, -math.inf) < USE_S:
            return
        last = max(listed, key=lambda record: max(record.asked, record.used))
        if last.model.name != name and any(record.model.name == name for record in listed):
            self._used_at[name] = now
            self._list.table.use(name, wall_us())


def _pull_row(pull: PullState, node: str) -> ListedEntry:
    """A model that ``node`` fetches for the list."""
    row = ListedEntry(name=pull.name, digest=None, state=ModelState.LOADING, stage=pull.stage)
    if not pull.error:
        return structs.replace(row, progress=pull.percent / 100)
    reason = f"{node}: {pull.error}"
    return structs.replace(row, state=ModelState.FAILED, reason=reason, reason_code=ReasonCode.GIVEN_UP)
