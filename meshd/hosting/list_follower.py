"""This node's part in the room's list: makes its store and its hosts agree with the list, and reports why they cannot.

A listed model first comes into the store under its name, without weights. Only then it gets a host, which is an ordinary one:
it fetches the layers that it is assigned. Names flow the other way too: what is pulled here under a name that is in use becomes
that name's meaning in the whole room.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Roster
from meshd.election.assign import smallest_layer_mb
from meshd.election.capacity import uncut_note
from meshd.election.settings import ElectionSettings
from meshd.errors import CallerError, MeshdError, ModelNotFound, StoreFull
from meshd.eventlog import EventLog
from meshd.gossip.room_list.messages import (
    MAX_LISTED,
    KnownModel,
    Listing,
    ListRecord,
    NodeReport,
    PullState,
)
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.engine_supply import EngineSupply
from meshd.hosting.expected_context import ExpectedContexts
from meshd.hosting.host import DRAIN_S, ModelHost
from meshd.hosting.hosts import ModelHosts, Origin
from meshd.hosting.load_stage import election_settings
from meshd.hosting.model import footprint_of
from meshd.hosting.serving import rooms_digest
from meshd.hosting.stock import Stock
from meshd.models.names import find_model
from meshd.models.presets import Preset, PresetRecord, keep_presets, latest, preset_in
from meshd.models.sharing.fetch import Fetcher
from meshd.models.typed_names import label
from meshd.status.model import INSTALLING, NO_REASON, STOPPED, Reason, ReasonCode
from meshd.vocabulary import MAX_MODELS, stored_name

LOOK_S: Final = 0.5
RETRY_S: Final = 3.0
UNWRITTEN_S: Final = 60.0
GRACE_S: Final = (
    6.0  # nodes that start together find each other within this time, so a fetch that fails is no trouble yet
)


class ListFollower:
    """Run it in a nursery. ``pulls`` returns the pulls of this node, for its report. Who holds ``deleting_files`` keeps
    deletions waiting."""

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        nursery: trio.Nursery,
        *,
        config: Config,
        hosts: ModelHosts,
        room: ListService,
        stock: Stock,
        fetcher: Fetcher,
        engines: EngineSupply,
    ) -> None:
        self._roster, self._log, self._nursery, self._config = roster, log, nursery, config
        self._hosts, self._room, self._table, self._stock, self._fetcher = hosts, room, room.table, stock, fetcher
        self._engines = engines
        self._expected = ExpectedContexts(
            ElectionSettings(config.target_replicas, config.kv_reserve, config.lane_fraction)
        )
        self.pulls: Callable[[], tuple[PullState, ...]] = tuple
        self.too_large: Callable[[ModelHost], bool] = lambda _host: False  # for the room's memory
        # Names whose files are still to go. Not kept over a restart: meanwhile the same files may be pulled again unnoticed.
        self._deleting: set[str] = set()
        self.deleting_files = trio.Lock()
        self._members_before = room.table.members  # when the store was last read
        self._busy: set[str] = set()  # names whose files or host are being changed
        self._unfetched: dict[str, tuple[float, str]] = {}  # since when a fetch has failed, and why
        self._refused: dict[str, tuple[int, str]] = {}  # ``asked`` when a host gave up, and why
        self._asked = {record.model.name: record.asked for record in room.table.records()}  # as last acted on
        self._contexts_when_stopped: dict[str, int] = {}  # by digest, of the listed models that were unloaded here
        self._adopted: set[str] = set()  # each digest once, so that an unloaded one stays away
        hosts.meaning = room.table.latest_digest
        self._heard = trio.Event()
        room.heard.subscribe(lambda: self._heard.set())  # noqa: PLW0108 - the event is replaced
        room.deleted.subscribe(self._on_deleted)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. It has started once the listed models of the last run have their hosts."""
        await self.look()
        task_status.started()
        while True:
            with trio.move_on_after(LOOK_S):
                await self._heard.wait()  # at once, or a model that the others unload would be reported as a gap
            self._heard = trio.Event()
            await self.look()

    async def look(self) -> None:
        """Read the store, and begin whatever is due."""
        folders = {host: local.folder for host in self._hosts if (local := host.served.local) and local.folder}
        if await self._stock.refresh():
            self._notice_pulls()
            self._delete_what_is_due()
            self._adopt_presets()
            digests = self._stock.digests or {}
            for host, folder in folders.items():
                files = digests.get(stored_name(host.name))
                if files is not None and folder.name != f"m-{files}" and not host.closing:
                    self._begin(host.name, self._hosts.renew, host)
        self._follow()
        self.choose_default()
        self._expect_contexts()
        self.report()

    def report(self) -> None:
        """Bring up to date what this node says of itself."""
        pulled = self.pulled() if self._config.follows_room else ()
        contexts = dict(islice((self._contexts_when_stopped | self._expected.tokens).items(), MAX_LISTED))
        report = NodeReport(0, {}, self.pulls(), pulled, contexts, self._typed(), self._stock.presets)
        troubles = {record.model.name: self._trouble(record) for record in self._table.listed()}
        self._room.report(report.with_troubles(troubles))

    def _typed(self) -> dict[str, str]:
        """The names that were typed on this device. Those of the node's settings win."""
        typed, served = dict(self._stock.typed), [stored_name(host.name) for host in self._hosts if host.name]
        for given in map(stored_name, self._config.models):
            if (name := find_model(given, served)) and (name in typed or label(name, given) != name):
                typed[name] = label(name, given)
        return dict(list(typed.items())[-MAX_LISTED:])

    def pulled(self) -> tuple[KnownModel, ...]:
        """The models that the store has whole, and is not about to delete."""
        return tuple(known for known in self._stock.whole if known.name not in self._deleting)

    def has_presets(self) -> bool:
        return bool(self._presets())

    async def preset(self, name: str, files: str) -> Preset:
        """The latest preset that any node has for a name which means these files."""
        if any(record.files == files for record in self._stock.presets):
            await self._stock.refresh()  # a pull may have changed it a moment ago
        return preset_in(self._presets(), stored_name(name), files)

    def _presets(self) -> list[PresetRecord]:
        reported = (record for _, report in self._room.reports()[1:] if report for record in report.presets)
        return [*self._stock.presets, *reported]

    def _adopt_presets(self) -> None:
        """Keep the neighbours' presets for the models of this store, so that they outlast the device that imported them."""
        stored = set((self._stock.digests or {}).values())
        records = latest(record for record in self._presets() if record.files in stored)
        if records != self._stock.presets:
            self._begin("the room's presets", self._keep_presets, records)

    async def _keep_presets(self, records: tuple[PresetRecord, ...]) -> None:
        try:
            await trio.to_thread.run_sync(keep_presets, self._stock.store, records)
        except MeshdError:
            await trio.sleep(UNWRITTEN_S)  # requests get them from the reports meanwhile
            raise
        await self._stock.refresh()

    def changing(self, name: str) -> bool:
        """Whether this node is about to serve other files under a name than it does now."""
        host, record = self._named(name), self._table.get(name)
        if host is None or record is None or name in self._unfetched:
            return False
        follows = record.listed and self._hosts.origin(host) is Origin.LIST
        return name in self._busy or (follows and host.digest not in ("", record.model.digest))

    def host_of(self, known: KnownModel) -> ModelHost | None:
        """The host with this model's name, else the one that serves it under another."""
        same = (host for host in self._hosts if host.digest == known.digest)
        return self._named(known.served_name) or next(same, None)

    def chosen(self) -> list[ListRecord]:
        """What a node serves that has no models of its own."""
        return self._table.chosen(MAX_MODELS, lambda _record: True)

    async def stores(self, name: str) -> bool:
        """Whether the store has exactly this name. If a pull has just changed its meaning, its host is being renewed."""
        await self.look()
        with trio.move_on_after(2 * DRAIN_S):
            while name in self._busy:
                await trio.sleep(LOOK_S)
        return name in (self._stock.digests or ())

    def join(self, name: str) -> None:
        """Take part in a model that is added on this node, unless ``--no-room-models`` forbids that."""
        own = self._room.own
        if self._config.room_models is None and not self._config.follows_room and name not in own.joined:
            own.joined.append(name)

    def ran_here(self, name: str) -> None:
        """Make a model that is run on this node only its default, until another is run."""
        own = self._room.own
        own.ran_here[name] = 1 + max([0, *own.ran_here.values(), *(record.ran for record in self._table.listed())])

    def stop(self, host: ModelHost) -> None:
        """Leave a host's model alone until the room is asked for it again."""
        for record in self._table.listed():
            if self.host_of(record.model) is host:
                self._room.own.stopped[record.model.name] = record.asked
                if (spec := host.served.spec) is not None:
                    self._contexts_when_stopped[spec.digest] = host.chain.context_length(spec)
        self.report()

    async def delete(self, known: KnownModel) -> None:
        """Take a name out of the store. Its files go with it, unless the list has another name for them. Raises LocalError."""
        try:
            async with self.deleting_files:
                await self._delete(known)
        except StoreFull:  # the other name could not be written. It keeps the files, so waiting costs no room
            self._deleting.add(known.name)
        except MeshdError:
            self._deleting.discard(known.name)
            raise
        else:
            self._deleting.discard(known.name)

    async def _delete(self, known: KnownModel) -> None:
        store = self._stock.store
        if not self._stock.has(known.stored_name, known.files) or self._table.files(known.stored_name):
            return
        with suppress(ModelNotFound):  # a node that shares the store was first
            for record in self._table.listed():
                if record.model.files == known.files:
                    await trio.to_thread.run_sync(store.prefer, record.model.stored_name, known.files)
        with suppress(ModelNotFound):
            await trio.to_thread.run_sync(store.remove, known.stored_name, known.files)
            self._log.emit("store", text=f"{known.stored_name} is deleted", model=known.name)
        self._room.own.digests.pop(known.stored_name, None)  # so that it is a pull if it returns at once
        await self._stock.refresh()

    def _expect_contexts(self) -> None:
        """Plan the pulled models on the nodes that would take them: this one, and those without models of their own."""
        served = {host.digest: host for host in self._hosts if host.digest}
        pulled = [each.within(self._config.context) for each in self._stock.models if each.spec.digest not in served]
        loaded = [host.serving.replica for host in served.values() if not (host.residence and host.residence.idle)]
        capacities_mb = [
            member.advert.capability.capacity_mb
            for member, report in self._room.reports()
            if member.node_id == self._roster.self_id
            or (report and not member.advert.draining and all(offer.private for offer in member.advert.offers))
        ]
        footprints = [replica.footprint for replica in loaded if replica]
        self._expected.look(list(map(footprint_of, pulled)), footprints, capacities_mb)

    def _named(self, name: str) -> ModelHost | None:
        return next((host for host in self._hosts if host.name == name), None)

    def _begin(self, name: str, work: Callable[..., Awaitable[None]], *arguments: object) -> None:
        """Start work on a name, unless other work on it is under way."""

        async def task() -> None:
            try:
                await work(*arguments)
            except MeshdError as error:
                self._log.emit("list", level="warning", text=f"{name}: {error.message}", model=name)
            finally:
                self._busy.remove(name)

        if name not in self._busy:
            self._busy.add(name)
            self._nursery.start_soon(task)

    # --- from the store to the list -----------------------------------------------------------------------------------

    def _notice_pulls(self) -> None:
        """Tell the room of each name in use that a pull has given to other files."""
        before, now = self._room.own.digests, dict(self._stock.digests or {})
        self._room.own.digests = now
        self._stamp_pulls(before, now)
        # A device that has joined since may have come after the pull, which then does not replace its copy.
        members = {name: stamp for name, stamp in self._members_before.items() if name in self._table.members}
        self._members_before = self._table.members
        offered = {offer.digest for peer, _ in self._room.reports()[1:] for offer in peer.advert.offers}
        used = {host.name for host in self._hosts} | {record.model.name for record in self._table.listed()}
        for name in sorted(used):
            files, record = now.get(stored_name(name)), self._table.get(name)
            if files is None or before.get(stored_name(name), files) == files:
                continue
            if record is not None and record.model.files in (files, ""):
                continue
            known = self._stock.described(name)
            if known is not None and known.digest not in offered:  # else this node took over its neighbours' model
                self._room.put(known, Listing.LISTED if record and record.listed else Listing.UNLISTED, members)

    def _stamp_pulls(self, before: Mapping[str, str], now: Mapping[str, str]) -> None:
        """A deletion that does not know of a pull spares its files. What is fetched for the list begins without layers."""
        own = self._room.own
        own.pulled = {name: stamp for name, stamp in own.pulled.items() if name in now}
        for name, files in now.items():
            if before.get(name) != files and self._stock.described(name) is not None:
                own.pulled[name] = self._table.note_pull(wall_us())

    # --- from the list to the store and the hosts ---------------------------------------------------------------------

    def _takes(self, record: ListRecord) -> bool:
        """Whether the settings let this node serve a listed model. With ``--layers`` alone it takes the room's first."""
        config = self._config
        if config.room_models is not None or config.follows_room:
            return config.follows_room
        first = config.model is None and not self._room.own.joined and record is self._table.listed()[0]
        return record.model.name in self._room.own.joined or (first and not self._own_hosts())

    def _own_hosts(self) -> list[ModelHost]:
        return [host for host in self._hosts if host.name and self._hosts.origin(host) is not Origin.LIST]

    def _declined(self, record: ListRecord) -> Reason:
        """Why this node leaves a model alone until the room is asked for it again, if it does."""
        name = record.model.name
        if self._room.own.stopped.get(name) == record.asked:
            return STOPPED
        asked, reason = self._refused.get(name, (-1, ""))
        return Reason(ReasonCode.GIVEN_UP, reason) if asked == record.asked else NO_REASON

    def _follow(self) -> None:
        self._forget_unlisted()
        listed = self._table.listed()
        for record in listed:
            host = self.host_of(record.model)
            if host is not None and not host.closing:
                self._note_host(record, host)
        own = self._own_hosts()
        chosen = self._table.chosen(
            MAX_MODELS - len(own),
            lambda record: self._takes(record) and not self._declined(record) and self.host_of(record.model) not in own,
        )
        self._drop_all_but(chosen)
        for record in chosen:
            if self._stocked(record):
                self._serve(record)
        for record in (*chosen, *listed):
            if self._takes(record) and not self._declined(record) and not self._stocked(record):
                self._begin(record.model.name, self._fetch, self._table.files(record.model.stored_name) or record)
        self._pass_on_asks(listed)
        self._adopt_unlisted()

    def _note_host(self, record: ListRecord, host: ModelHost) -> None:
        name, origin = record.model.name, self._hosts.origin(host)
        if host.serving.refusal:
            if self._asked.get(name) == record.asked:
                self._refused[name] = record.asked, host.serving.refusal
        elif origin is Origin.OWN and host.config.model is None and self._config.follows_room:
            self._hosts.load(
                host.name, Origin.LIST, exact=True
            )  # it was adopted from the neighbours, and is listed now
        elif origin is not Origin.LIST:
            self._room.own.stopped.pop(name, None)  # it was loaded here again

    def _forget_unlisted(self) -> None:
        own, names = self._room.own, {record.model.name for record in self._table.listed()}
        own.joined = [name for name in own.joined if name in names]
        own.stopped = {name: asked for name, asked in own.stopped.items() if name in names}
        stopped = {record.model.digest for record in self._table.listed() if self._declined(record) == STOPPED}
        self._contexts_when_stopped = {d: tokens for d, tokens in self._contexts_when_stopped.items() if d in stopped}
        self._unfetched = {name: why for name, why in self._unfetched.items() if name in names}
        self._refused = {name: why for name, why in self._refused.items() if name in names}

    def _on_deleted(self, known: KnownModel) -> None:
        own = self._room.own
        takes_part = self._config.follows_room or known.name in own.joined or self._named(known.served_name)
        if takes_part:
            self._deleting.add(known.name)
            self.report()

    def _delete_what_is_due(self) -> None:
        """A deletion waits until the model's host has closed. It is void if the name was changed or pulled meanwhile.

        After a change of keys it waits for the first peer, who shows whether this is still its room.
        """
        for name in sorted(self._deleting):
            record = self._table.get(name)
            host = self._named(record.model.served_name) if record else None
            served_as_own = host is not None and self._hosts.origin(host) is not Origin.LIST
            if record is None or not record.deleted or not self._room.is_to_give_up(record) or served_as_own:
                self._deleting.remove(name)
            elif host is None and not self._room.own.rekeyed:
                self._begin(name, self.delete, record.model)

    def _drop_all_but(self, chosen: list[ListRecord]) -> None:
        """A model that is still listed keeps its place for as long as an answer runs through it."""
        staying, listed = ({each.model.served_name for each in part} for part in (chosen, self._table.listed()))
        for host in self._hosts:
            if self._hosts.origin(host) is not Origin.LIST or host.name in staying or host.closing:
                continue
            if host.name not in listed:
                self._begin(host.name, self._hosts.drop, host, "it has left the room's list")
            elif not (host.chain.running or host.usage.running or host.serving.refusal):
                self._begin(host.name, self._hosts.drop, host, "its place goes to another model of the room's list")

    def _stocked(self, record: ListRecord) -> bool:
        name = record.model.stored_name
        return not record.model.files or self._stock.has(name, (self._table.files(name) or record).model.files)

    def _serve(self, record: ListRecord) -> None:
        known, host = record.model, self.host_of(record.model)
        self._unfetched.pop(known.name, None)
        if known.served_name in self._busy or (host is not None and host.closing):
            return
        if host is None or host.serving.refusal:
            if sum(bool(each.name) and not each.serving.refusal for each in self._hosts) < MAX_MODELS:
                try:
                    self._hosts.load(known.given, Origin.LIST, exact=True)
                except CallerError as error:  # such as a dtype of a later version
                    self._refused[known.name] = record.asked, error.message
        elif not known.files and host.digest and (host.config.model or known.given) != known.given:
            self._begin(host.name, self._hosts.renew, host, known.given)  # a rehearsal model with other options

    def _pass_on_asks(self, listed: list[ListRecord]) -> None:
        """The model that was asked for last gets the memory. What was asked before this node heard of it has had its turn."""
        newest = max((record.asked for record in listed), default=0)
        for record in listed:
            host = self.host_of(record.model)
            if host is not None and self._asked.get(record.model.name) != record.asked:
                self._asked[record.model.name] = record.asked
                if record.asked == newest != 0:
                    host.usage.ask()

    def choose_default(self) -> None:
        """Order the hosts by when their models were run. Those of the settings stay first.

        A model that was just run waits until it has loaded, and one that is too large for ever.
        """
        own = self._room.own
        here = {host.name: host for host in self._hosts if self._hosts.origin(host) is Origin.HERE}
        own.ran_here = {name: ran for name, ran in own.ran_here.items() if name in here}
        places = {host: (False, -own.ran_here.get(name, 0)) for name, host in here.items()}
        for record in self._table.last_run_first():
            host = self.host_of(record.model)
            if host is not None and self._hosts.origin(host) is Origin.LIST:
                places.setdefault(host, self._table.precedence(record))

        def waits(host: ModelHost) -> bool:
            return self.too_large(host) or (host.usage.asked and not host.gaps.was_whole)

        self._hosts.arrange(sorted(places, key=lambda host: (waits(host), places[host])))

    def _adopt_unlisted(self) -> None:
        """A node without models of its own goes on helping those that name theirs, as it does while the list is empty."""
        hosts = list(self._hosts)
        if self._config.model is None and all(self._hosts.origin(host) is Origin.LIST for host in hosts):
            digest = rooms_digest(self._roster.directory)
            known = {record.model.digest for record in self._table.records()}
            if digest and digest not in known | self._adopted and self._config.layers is None:
                self._adopted.add(digest)
                self._hosts.adopt()

    async def _fetch(self, record: ListRecord) -> None:
        """Bring a model's small files into the store, under its name. Another model of that name is set aside."""
        known, store, name = record.model, self._stock.store, record.model.stored_name
        if self._stock.digests is None:
            return
        try:
            if known.files not in self._stock.digests.values():
                await self._fetcher.meet(known.digest)
            await self.look()  # a pull may have come meanwhile, and is then the later word
            if (current := self._table.files(name)) is None or current.model.files != known.files:
                return
            former = self._stock.digests.get(name)
            own_copy = former != current.replaces and any(each.files == former for each in self._stock.whole)
            ours = own_copy or self._room.own.rekeyed or not self._room.is_to_give_up(current)
            kept = await trio.to_thread.run_sync(store.prefer, name, known.files)
            if kept is not None and ours:
                text = f"this device's copy of {name} differs from the room's ({known.digest[:8]}), and stays as {kept}"
                self._log.emit("adopt", level="warning", text=text, model=name, digest=known.digest, kept=kept)
            if (host := self._named(known.served_name)) is not None and host.digest not in ("", known.digest):
                await self._hosts.renew(host)
            if kept is not None and not ours:
                with suppress(ModelNotFound):  # a node that shares the store was first
                    await trio.to_thread.run_sync(store.remove, kept, former)
        except MeshdError as error:
            reason = _nobody_has(known.name) if isinstance(error, ModelNotFound) else error.message
            self._unfetched[known.name] = self._unfetched.get(known.name, (trio.current_time(), ""))[0], reason
            await trio.sleep(RETRY_S)
        else:
            self._unfetched.pop(known.name, None)
            await self._stock.refresh()

    # --- why not ------------------------------------------------------------------------------------------------------

    def _trouble(self, record: ListRecord) -> Reason:
        """Why this node takes no part in a listed model, with what would change that; no reason if it does or may."""
        if self._declined(record) == STOPPED:
            return STOPPED
        if (host := self.host_of(record.model)) is not None:
            if not host.serving.lacking:
                return _trouble_of(host)
            obstacle = self._engines.obstacle()
            text = f"{host.serving.lacking}; it does not do so by itself: {obstacle}"
            return Reason(ReasonCode.NO_ENGINE, text) if obstacle else INSTALLING
        if not self._takes(record):
            flag = "--no-room-models" if self._config.room_models is False else "--model or --layers"
            return Reason(ReasonCode.EXCLUDED, f"it was started with {flag}: start it with --room-models")
        since, reason = self._unfetched.get(record.model.name, (0.0, ""))
        unfetched = Reason(ReasonCode.UNAVAILABLE, reason)
        return self._declined(record) or (unfetched if trio.current_time() - since >= GRACE_S else NO_REASON)


def _trouble_of(host: ModelHost) -> Reason:
    """Why a host cannot hold layers: its disk or its memory, or an engine that fails."""
    serving, stage, local = host.serving, host.served.stage, host.served.local
    if serving.refusal:
        return serving.reason
    if stage.reason:
        return Reason(ReasonCode.ENGINE_FAILED, stage.reason)
    if local is None or stage.layers is not None:
        return NO_REASON
    needed_mb = smallest_layer_mb(local.spec, election_settings(host.config, local))
    if needed_mb > (capacity_mb := serving.placement.capacity_mb):
        what = "no layer, which takes"
        if uncut_note(local.spec, local.stride):
            what = "too little for a model that runs only whole and takes"
        text = f"its {capacity_mb} MB hold {what} {needed_mb} MB: free memory there, or raise --capacity-mb"
        return Reason(ReasonCode.DEVICE_TOO_SMALL, text)
    return NO_REASON


def _nobody_has(name: str) -> str:
    return (
        f"no device that is here has its files: start the one that had them, or fetch it again with `meshd pull {name}`"
    )
