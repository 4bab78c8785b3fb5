"""The room's list as apps see it: the state of each model, and the request that loads a model which no node serves."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import trio
from msgspec import structs

from meshd.api import views
from meshd.api.coverage import present_members, view_of
from meshd.api.node import ApiNode
from meshd.chain.context import advertised_context
from meshd.chain.routing.gone import GoneHolder, gone_holders, gone_json, gone_words, remedy
from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.errors import DeadlineExceeded, ModelNotFound, NotReady
from meshd.gossip.room_list.messages import INSTALLING, MAX_RECORDS, STOPPED, KnownModel, ListRecord
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.list_editor import ListEditor
from meshd.hosting.list_follower import ListFollower
from meshd.hosting.residency import ResidencyService
from meshd.models.names import find_model
from meshd.models.presets import Preset
from meshd.models.typed_names import labels
from meshd.status.doctor.layers import absent, arriving
from meshd.vocabulary import MB, LayerRange

LOOK_S: Final = 0.25
STALL_S: Final = 150.0
FAILED_S: Final = 5.0  # the reports of other nodes may be older than the request
USE_S: Final = 60.0  # between two notes that a model is in use
_OLDER: Final = "its meshd is older than the room's list: upgrade it, or load the model there by `meshd run`"


@dataclass(frozen=True, slots=True)
class Standing:
    """How far a model is from answering. ``state``: idle, loading, ready or failed. ``taken``: a node takes requests for it.

    ``gone``: the devices that held the missing layers of a failed model. That they are gone for longer is no change.
    """

    state: str
    replicas: int = 0
    progress: float | None = None
    reason: str = ""
    taken: bool = False
    gone: Sequence[GoneHolder] = field(default=(), compare=False)

    def words(self, *, addresses: bool = True) -> str:
        """The reason, after the devices whose return would mend it."""
        if not self.gone:
            return self.reason
        return f"{gone_words(self.gone, addresses=addresses)}: {remedy(self.gone)}. Until then {self.reason}"


class HostingNode(ApiNode, Protocol):
    """What `RoomModels` needs of `node.status.ThisNode`."""

    leaving: bool
    residency: ResidencyService
    left_out: Callable[[str], Mapping[str, str] | None]

    def directory(self) -> Directory: ...


class RoomModels:
    """Implements `OnDemand`."""

    def __init__(
        self, node: HostingNode, room: ListService, follower: ListFollower, editor: ListEditor, *, config: Config
    ) -> None:
        self._node, self._room, self._follower, self._editor, self._config = node, room, follower, editor, config
        self._arrived: dict[str, tuple[str, int]] = {}  # the digest and the ``asked`` with which a name last answered
        self._used_at: dict[str, float] = {}
        self._typed: dict[str, str] = {}
        node.left_out = self.left_out
        follower.too_large = node.residency.too_large
        node.residency.others_join = self._others_join

    async def known(self, *, unlisted: bool) -> Sequence[KnownModel]:
        await self._follower.look()
        listed, offered = {record.model.name for record in self._room.table.listed()}, self._editor.offered()
        known = [
            each for name, each in self._editor.known().items() if name in listed or (unlisted and name not in offered)
        ]
        return [structs.replace(each, context=self._expected_context(each)) for each in known]

    def sees(self) -> bool:
        return any(each.sees for each in self._editor.known().values())

    def shown_names(self, names: Sequence[str]) -> dict[str, str]:
        """See `OnDemand.shown_names`. A name stays when the device on which it was typed has gone."""
        for _, report in reversed(self._room.reports()):  # this node's own word comes last
            self._typed |= report.typed if report else {}
        self._typed = dict(list(self._typed.items())[-MAX_RECORDS:])
        return labels(names, self._typed)

    async def preset(self, model: str, digest: str) -> Preset:
        """See `OnDemand.preset`. The name in the request decides, since several may mean the same weights."""
        if not self._follower.has_presets():
            return Preset()
        known = self._editor.known()
        served = [name for name, offered in self._editor.offered().items() if offered == digest]
        name = find_model(model, [*known, *self._names_served()]) or next(iter(served), "")
        is_known = name in known and known[name].digest == digest
        return await self._follower.preset(name, known[name].files if is_known else digest)

    def _expected_context(self, known: KnownModel) -> int:
        """What a node that has a model's files expects the room to hold of it, else the model's own context."""
        said = (report.contexts.get(known.digest) for _, report in self._room.reports() if report)
        return min(filter(None, said), default=known.context)

    def rows(self) -> list[dict[str, Any]]:
        """The models of ``GET /mesh/models``: the list, then what is on its way onto it."""
        rows = {record.model.name: self._row(record) for record in self._room.table.listed()}
        for member, report in self._room.reports():
            for pull in report.pulls if report else ():
                said = f"{self._node.directory().label(member.node_id)}: {pull.error}"
                state = {"state": "failed", "reason": said} if pull.error else {"progress": pull.percent / 100}
                unknown = {"name": pull.name, "digest": None, "state": "loading", "context_length": None, "replicas": 0}
                rows.setdefault(pull.name, {**unknown, "stage": pull.stage, "left_out": [], **state})
        return list(rows.values())

    def _row(self, record: ListRecord) -> dict[str, Any]:
        known, standing = record.model, self.standing(record.model)
        host = self._follower.host_of(known)
        if host and (spec := host.served.spec):
            context = host.chain.context_length(spec)
        else:
            context = advertised_context(self._node.directory(), known.digest, known.num_layers)
            context = context or self._expected_context(known)
        return {
            "name": known.name,
            "digest": known.digest,
            "state": standing.state,
            "context_length": context,
            "replicas": standing.replicas,
            "left_out": [{"name": name, "reason": why} for name, why in (self.left_out(known.digest) or {}).items()],
            **({"progress": round(standing.progress, 3)} if standing.progress is not None else {}),
            **({"reason": standing.words()} if standing.reason else {}),
            **gone_json(standing.gone),
        }

    def left_out(self, digest: str) -> dict[str, str] | None:
        """Why nodes take no part in a listed model, by their names. None for a model that is not listed."""
        name = next((each.model.name for each in self._room.table.listed() if each.model.digest == digest), None)
        if name is None:
            return None
        found, directory = {}, self._node.directory()
        for member, report in self._room.reports():
            offers = any(offer.digest == digest for offer in member.advert.offers)
            older = _OLDER if self._room.is_older(member) and not offers else ""
            if why := report.troubles.get(name, "") if report else older:
                found[directory.label(member.node_id)] = why
        return found

    def standing(self, known: KnownModel) -> Standing:
        """Judge a model by its coverage, else by what the nodes report."""
        view = view_of(self._node.models(), known.digest)
        hive = views.hive_json(*view, known.digest)
        taken, left_out = bool(hive["entries"]), self.left_out(known.digest) or {}
        if hive["min_replicas"] and taken:
            return Standing("ready", hive["min_replicas"], taken=True)
        if hive["idle"]:
            awaits_its_turn = views.is_awaited(present_members(view[0].focused(known.digest)))
            return Standing("loading", progress=0.0, taken=taken) if awaits_its_turn else Standing("idle", taken=taken)
        coming, gaps = arriving(hive), absent(hive)
        missing = sum(end - start for start, end in gaps)
        missing += sum((1 - part["progress"]) * (part["layers"][1] - part["layers"][0]) for part in coming)
        loading = Standing("loading", progress=1 - missing / hive["num_layers"] if hive["num_layers"] else 0.0)
        if hive["num_layers"] and not gaps:
            return loading
        if STOPPED in left_out.values() or not (hive["num_layers"] or self._is_chosen(known)):
            return Standing("idle")
        if INSTALLING in left_out.values():
            return Standing("loading", progress=0.0, reason="devices are installing its engine")
        reason = self._shortage(known, left_out)
        lost = [LayerRange(*gap) for gap in gaps] or [LayerRange(0, max(known.num_layers, 1))]
        gone = gone_holders(self._node.directory(), known.digest, lost)
        return Standing("failed", reason=reason, gone=gone) if reason else loading

    def _is_chosen(self, known: KnownModel) -> bool:
        """Whether nodes are about to serve a model that none offers yet."""
        return self._follower.host_of(known) is not None or any(
            record.model.digest == known.digest for record in self._follower.chosen()
        )

    def _able(self, digest: str, left_out: dict[str, str]) -> list[Member]:
        """The nodes that take part in a listed model, or are about to."""
        directory = self._node.directory()
        members = [member.focused(digest) for member, _ in self._room.reports()]
        return [each for each in members if directory.label(each.node_id) not in left_out and not each.advert.draining]

    def _others_join(self, digest: str) -> bool:
        left_out = self.left_out(digest)
        return left_out is not None and any(each.advert.offer.digest != digest for each in self._able(digest, left_out))

    def _shortage(self, known: KnownModel, left_out: dict[str, str]) -> str:
        """Why the nodes that take part cannot hold a model; "" if they may."""
        able = self._able(known.digest, left_out)
        if self._node.leaving or self._node.directory().me is None:
            return ""  # it may only be restarting
        if any(not each.advert.offer.digest and not each.advert.capability.capacity_mb for each in able):
            return ""  # a node that has unloaded its last model shows its memory with the next one
        holds_mb = sum(member.advert.capability.capacity_mb for member in able) * (1 - self._config.kv_reserve)
        short_mb = math.ceil(known.size_bytes / MB - holds_mb)
        # Layers are whole and further models have their processes, so the sum is only a lower bound. The plan knows better.
        host = self._follower.host_of(known)
        if short_mb <= 0 and not (host is not None and self._node.residency.too_large(host)):
            return ""
        others = "".join(f". {name} takes no part: {why}" for name, why in left_out.items())
        if not able:
            return f"no device can serve it{others}"
        short = f"is {short_mb} MB short" if short_mb > 0 else "has too little memory for its layers"
        return f"the room {short}: `meshd invite` adds a device, and `meshd run` offers models that fit{others}"

    # --- requests -----------------------------------------------------------------------------------------------------

    async def wake(self, model: str, deadline_s: float | None, *, may_list: bool) -> str:
        """See `OnDemand.wake`."""
        if not model:
            self._follower.choose_default()  # it may have loaded a moment ago
        known = self._meant(model)
        if known is None and model and not self._served(model):
            await self._follower.look()  # it may have been pulled a moment ago
            known = self._meant(model)
        if known is None:
            return model
        self._note_use(known.name)
        if not self._has_arrived(known):
            with trio.move_on_after(math.inf if deadline_s is None else deadline_s) as limit:
                known = await self._wait(known, may_list=may_list)
            if limit.cancelled_caught:
                raise DeadlineExceeded(f"the request's deadline came while it waited for {known.name} to load")
        host = self._follower.host_of(known)
        return host.name if host is not None else known.digest

    def _served(self, model: str) -> bool:
        return find_model(model, self._names_served()) is not None

    def _names_served(self) -> list[str]:
        return [*(each.name for each in self._node.models() if each.name), *self._editor.offered()]

    def _meant(self, model: str) -> KnownModel | None:
        """The model that the list decides on. None for one that nodes serve by their own settings, or that nobody knows."""
        known, served = self._editor.known(), self._names_served()
        if not model:
            model = next(iter([*served, *(record.model.name for record in self._room.table.last_run_first())]), "")
        name = find_model(model, [*known, *served]) or find_model(model, served) or ""
        record = self._room.table.get(name)
        if record is not None and (record.listed or self._follower.changing(name)):
            return record.model
        return known.get(name) if name not in served else None

    def _key(self, known: KnownModel) -> tuple[str, int]:
        record = self._room.table.get(known.name)
        return known.digest, record.asked if record else 0

    def _has_arrived(self, known: KnownModel) -> bool:
        """Once a model has answered, a gap in it is a failure like any other, which the chain deals with."""
        if self._arrived.get(known.name) != self._key(known) or self._follower.changing(known.served_name):
            return False
        stopped = any(report and report.troubles.get(known.name) == STOPPED for _, report in self._room.reports())
        return not stopped and known.digest in self._editor.offered().values()

    async def _wait(self, known: KnownModel, *, may_list: bool) -> KnownModel:
        """Wait until a node takes requests for the model, and return what its name means by then."""
        before, since, woken = None, 0.0, False
        while True:
            record, now = self._room.table.get(known.name), trio.current_time()
            if woken and not (record and record.listed) and self._follower.host_of(known) is None:
                raise NotReady(f"{known.name} was taken off the room's list meanwhile")
            known = record.model if record and record.listed else known
            standing = self.standing(known)
            if standing.taken and not self._follower.changing(known.served_name):
                self._arrived[known.name] = self._key(known)
                return known
            if standing.state == "idle" and not woken:
                if not (may_list or (record and record.listed)):
                    why = f"is not on the room's list, which this key may not change: `meshd run {known.name}` adds it"
                    raise ModelNotFound(f"{known.name} {why}", param="model")
                woken = True
                await self._editor.wake(known)
            if standing != before:
                before, since = standing, now
            if standing.state == "failed" and now - since >= FAILED_S:
                raise NotReady(f"{known.name} cannot be loaded: {standing.words(addresses=False)}")
            if now - since >= STALL_S:
                raise NotReady(f"{known.name} has not advanced for {STALL_S:g} s; `meshd doctor` looks for the cause")
            await trio.sleep(LOOK_S)

    def _note_use(self, name: str) -> None:
        """Of more models than a node has places for, it serves those that were used last."""
        listed, now = self._room.table.listed(), trio.current_time()
        if len(listed) < 2 or now - self._used_at.get(name, -math.inf) < USE_S:
            return
        last = max(listed, key=lambda record: max(record.asked, record.used))
        if last.model.name != name and any(record.model.name == name for record in listed):
            self._used_at[name] = now
            self._room.table.use(name, wall_us())
