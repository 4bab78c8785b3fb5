"""Makes a request wait until its model is served and loaded.

There are two waits, which may happen on different nodes. First, some node must accept requests for the model: any node
for a listed model (`Readiness.ready`), or else this node once it has started (`StartWait`). Second, the request's entry
node waits for the model's layers (`using`). Each wait ends at the request's deadline, or after `STALL_S` without
progress. Large models get a longer timeout.

Any later wait is for a route, and is handled in `meshd.chain.entry.route_choice`.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator, Iterator
from typing import Final

import trio

from meshd.chain.entry.replicas import spare_start_s, spared
from meshd.chain.routing.offline_holders import black_hole_of_model
from meshd.directory import Directory
from meshd.errors import DeadlineExceeded, ModelNotFound, NotReady, Reloading, StageUnavailable
from meshd.gossip.room_list.messages import ListEntry
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.hosted_model import HostedModel
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.kv_change import Retirement
from meshd.hosting.lifecycle.residency import ResidencyService
from meshd.hosting.lifecycle.search import PEER_DISCOVERY_WAIT_S
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.reports.hive import known_models
from meshd.hosting.room_list.list_editor import ListEditor
from meshd.hosting.room_list.listed_status import HostingNode, ListedStatus, ListedStatusResolver
from meshd.hosting.wakeup import Wakeup
from meshd.inference.load_progress import LoadWatch
from meshd.models.names import find_model
from meshd.planning.first_answer import TRIAL_RUN
from meshd.planning.layout import working
from meshd.planning.settings import ELECTION_S, load_step_s
from meshd.reconnect import RECONNECT_DELAY_S, ReconnectDeadline
from meshd.status.coverage import absent
from meshd.status.model import ModelState, ReasonCode
from meshd.vocabulary import LayerRange, Loading, ModelSpec, NodeId

# A request fails if its model makes no loading progress for this long. The limit is long enough for another model's
# protection from eviction to expire.
STALL_S: Final = 150.0
# If the node neither has the requested model nor is fetching it, the request waits this long for it to be found.
SEARCH_S: Final = 15.0
# A waiting request fails only after its model has been reported as failed for this long, because other nodes' reports
# may predate the request.
FAILURE_GRACE_S: Final = 5.0
# A waiting request rechecks the placement plan at this interval, because the plan can change without any event.
PLAN_POLL_S: Final = 0.1
USAGE_UPDATE_INTERVAL_S: Final = 60.0  # A model's use is recorded in the model list at most this often.


class _Wait:
    """Tracks when a request's wait for its model last made progress."""

    def __init__(self) -> None:
        self.began = trio.current_time()
        self._progressed_at = self.began
        self._seen: object = None

    @property
    def still_s(self) -> float:
        """Seconds since the last progress."""
        return trio.current_time() - self._progressed_at

    def note_progress(self) -> None:
        self._progressed_at = trio.current_time()

    def see(self, state: object) -> None:
        """Count any change of the awaited ``state`` as progress."""
        if state != self._seen:
            self._seen = state
            self.note_progress()


def _stall_s(size_bytes: int) -> float:
    return max(STALL_S, round(load_step_s(size_bytes)))


def _size_bytes(spec: ModelSpec | None) -> int:
    return spec.weight_bytes(spec.whole) if spec else 0


@contextlib.contextmanager
def _waiting(name: str, deadline_s: float | None) -> Iterator[_Wait]:
    """Yield a progress tracker for a wait. Raises DeadlineExceeded if the block outlasts ``deadline_s``."""
    with trio.move_on_after(math.inf if deadline_s is None else max(deadline_s, 0.0)) as limit:
        yield _Wait()
    if limit.cancelled_caught:
        raise DeadlineExceeded(f"the request's deadline expired while it waited for {name} to load")


# --- waiting for an entry node ----------------------------------------------------------------------------------------


class Readiness:
    """Gets the room to serve a listed or pulled model when a request needs it, and waits for that."""

    def __init__(
        self, *, model_list: ListService, hosting: HostingService, editor: ListEditor, judge: ListedStatusResolver
    ) -> None:
        self._list = model_list
        self._hosting = hosting
        self._hosts = hosting.hosts
        self._editor = editor
        self._judge = judge
        self._began = trio.current_time()
        # This maps a model name to the digest and load request timestamp that the model had when it was last ready.
        self._arrived: dict[str, tuple[str, int]] = {}
        self._used_at: dict[str, float] = {}

    async def ready(self, name: str, deadline_s: float | None, *, may_list: bool) -> str:
        """Ask the room to serve a listed or pulled model, wait until it does, and return the served name or digest."""
        if not name:
            self._hosting.choose_default()  # A new default model may have just finished loading.
        with _waiting(name or "the default model", deadline_s):
            await self._until_reloaded(name)
            if name:
                await self._until_heard_of(name)
            elif len(self._hosts.shown()) > 1:
                # Wait for the default model, or a different model would serve the request.
                await self._until_open(name)
        known = self._resolve_name(name)
        if known is None:
            return name
        self._note_use(known.name)
        if not self._has_arrived(known):
            with _waiting(known.name, deadline_s) as wait:
                known = await self._until_taken(known, wait, may_list=may_list)
        slot = self._hosts.slot_of(known)
        return slot.name if slot is not None else known.digest

    async def until_reloaded(self, name: str, deadline_s: float | None) -> None:
        """Wait while the room loads a model again with another KV type. Raises DeadlineExceeded."""
        with _waiting(name or "the default model", deadline_s):
            await self._until_reloaded(name)

    async def _until_reloaded(self, name: str) -> None:
        while self._hosting.kv_types.holds(name, self.names_served):
            await self._hosting.turned.wait()

    async def until_known(self, name: str) -> None:
        """Wait until a starting node knows whether the model exists and what its capabilities are."""
        await self._until_heard_of(name)
        await self._until_open(name)

    async def _until_heard_of(self, name: str) -> None:
        """Wait while a newly started node may still find the name in its store or on a peer."""
        if self._has_heard_of(name):
            return
        await self._hosting.poll_store()  # The model may have just been pulled.
        while not self._has_heard_of(name):
            timeout_s = PEER_DISCOVERY_WAIT_S if self._hosting.reader.has_read else SEARCH_S
            left_s = self._began + timeout_s - trio.current_time()
            if left_s <= 0.0:
                return
            await self._hosts.news.wait(left_s)

    def _has_heard_of(self, name: str) -> bool:
        is_served = name in self._editor.offered().values() or find_model(name, self.names_served()) is not None
        return is_served or self._resolve_name(name) is not None

    async def _until_open(self, name: str) -> None:
        def is_open() -> bool:
            slot = self._hosts.find(name) if name else next(iter(self._hosts.shown()), None)
            return slot is None or not slot.is_opening

        with trio.move_on_after(STALL_S):
            await self._hosts.news.until(is_open)

    def names_served(self) -> list[str]:
        """Return the names of this node's models, followed by the names of all models that members advertise."""
        return [*(slot.name for slot in self._hosts.shown()), *self._editor.offered()]

    def served_name(self, name: str) -> str | None:
        """Resolve an alias without loading its model. See `OnDemand.served_name`."""
        known = self._resolve_name(name)
        if known is None:
            return name
        if (slot := self._hosts.slot_of(known)) is not None:
            return slot.name
        if self._hosting.kv_types.holds(known.digest):  # The model is reloading with a different KV type.
            return name
        return next((served for served, digest in self._editor.offered().items() if digest == known.digest), None)

    def _resolve_name(self, model: str) -> ListEntry | None:
        """Resolve a request's model name to a listed or pulled model.

        Return None if the model is unknown, or is served only because of individual nodes' settings.
        """
        known = self._editor.known()
        served = self.names_served()
        if not model:
            model = next(iter([*served, *(record.model.name for record in self._list.table.last_run_first())]), "")
        name = find_model(model, [*known, *served]) or find_model(model, served) or ""
        record = self._list.table.get(name)
        if record is not None and (record.listed or self._hosting.is_changing(name)):
            return record.model
        return known.get(name) if name not in served else None

    def _key(self, known: ListEntry) -> tuple[str, int]:
        record = self._list.table.get(known.name)
        return known.digest, record.asked if record else 0

    def _has_arrived(self, known: ListEntry) -> bool:
        """Return whether a model has been ready before and has not changed since.

        Requests for such a model do not wait here. If some of its layers are missing, the normal failover logic handles
        that.
        """
        if self._arrived.get(known.name) != self._key(known) or self._hosting.is_changing(known.served_name):
            return False
        stopped = any(
            report and report.trouble(known.name).code == ReasonCode.STOPPED for _, report in self._list.reports()
        )
        return not stopped and known.digest in self._editor.offered().values()

    async def _until_taken(self, known: ListEntry, wait: _Wait, *, may_list: bool) -> ListEntry:
        """Wait until a node takes requests for the model, and return its list entry, which may have changed."""
        has_asked = False
        while True:
            await self._until_reloaded(known.digest)
            news = self._hosts.news.upcoming
            record = self._list.table.get(known.name)
            is_listed = record is not None and record.listed
            if record is not None and record.listed:
                known = record.model
            elif has_asked and self._hosts.slot_of(known) is None:
                raise NotReady(f"{known.name} was taken off the model list meanwhile")
            status = self._judge.status(known)
            if status.taken and not self._hosting.is_changing(known.served_name):
                self._arrived[known.name] = self._key(known)
                return known
            wait.see(status)
            if status.reason.code == ReasonCode.WAITING:
                wait.note_progress()
            _raise_if_failed_or_stalled(known, status, wait)
            if status.state.loads_on_request and not has_asked:
                if not (may_list or is_listed):
                    why = f"is not on the model list, which this key may not change: `meshd run {known.name}` adds it"
                    raise ModelNotFound(f"{known.name} {why}", param="model")
                has_asked = True
                await self._editor.wake(known)
            await news.wait()

    def _note_use(self, name: str) -> None:
        """Record in the model list that a model was used.

        If there are more models than a node has slots, it serves the most recently used ones.
        """
        listed = self._list.table.listed()
        now = trio.current_time()
        if len(listed) < 2 or now - self._used_at.get(name, -math.inf) < USAGE_UPDATE_INTERVAL_S:
            return
        last = max(listed, key=lambda record: max(record.asked, record.used))
        if last.model.name != name and any(record.model.name == name for record in listed):
            self._used_at[name] = now
            self._list.table.use(name, wall_us())


def _raise_if_failed_or_stalled(known: ListEntry, status: ListedStatus, wait: _Wait) -> None:
    if status.state.is_halted and wait.still_s >= FAILURE_GRACE_S:
        raise NotReady(f"{known.name} cannot be loaded: {status.words(addresses=False)}")
    stall_s = _stall_s(known.size_bytes)
    if wait.still_s >= stall_s:
        raise NotReady(f"{known.name} has made no progress for {stall_s:g} s; `meshd doctor` looks for the cause")


class StartWait:
    """Makes a request wait while this node is starting, or while a peer has a brief network outage.

    This implements `RequestWait`. ``news`` is set whenever a retry might succeed.
    """

    def __init__(self, node: HostingNode, news: Wakeup) -> None:
        self._node = node
        self._news = news
        self._upcoming = news.upcoming
        self._wait = _Wait()
        self._reconnect = ReconnectDeadline()

    async def wait_for_change(self, meant: str, local: HostedModel | None, left_s: float | None) -> bool:
        model = local or self._node.models()[0]
        timeout_s = max(
            self._remaining_wait_s(model, left_s or 0.0), self._outage_wait_s(model.directory(), meant, left_s)
        )
        if timeout_s <= 0.0:
            return False
        with trio.move_on_after(timeout_s):
            await self._upcoming.wait()
        self._upcoming = self._news.upcoming
        return True

    def _outage_wait_s(self, directory: Directory, meant: str, left_s: float | None) -> float:
        """Return the seconds to wait for model holders that may return from a brief network outage, or 0 if there are none."""
        holders = (
            peer
            for peer in directory.peers
            if any(offer.layers and meant in ("", offer.model, offer.digest) for offer in peer.advert.offers)
        )
        may_return = self._reconnect.renew(holders, trio.current_time())
        return min(RECONNECT_DELAY_S, math.inf if left_s is None else left_s) if may_return else 0.0

    def _remaining_wait_s(self, model: HostedModel, left_s: float) -> float:
        """Return how many more seconds the request may wait if the model makes no further progress."""
        facts = model.facts()
        is_empty = facts.state == ModelState.OBSERVER and model.spec() is None
        adopts = is_empty and bool(known_models(self._node.models()))
        if not (adopts or facts.state.is_on_its_way):
            return 0.0
        if left_s < math.inf and not adopts:
            return left_s
        me = model.directory().me
        progress = model.spec(), facts.pull, me.advert.offer.loading if me else None
        self._wait.see(progress)
        limit_s = _stall_s(_size_bytes(model.spec())) if any(progress) else SEARCH_S
        return min(left_s, limit_s - self._wait.still_s)


# --- waiting for layers -----------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def using(
    host: ModelHost, residency: ResidencyService, keep_s: float | None, deadline_s: float | None
) -> AsyncIterator[None]:
    """Keep a model loaded during a request and for ``keep_s`` afterwards. If it is unloaded, wait for it to load."""
    if host.retirement is not Retirement.NONE:
        await host.routes_changed.wait(PLAN_POLL_S)  # The pause keeps the caller from retrying in a busy loop.
        raise _reloading(host)
    with host.working():
        host.usage.began(trio.current_time())
        try:
            if _unspared(host, residency.awaited(host, deadline_s, may_elect=True)):
                with _waiting(host.name, deadline_s) as wait, residency.demanding(host):
                    await _until_loaded(host, residency, wait, deadline_s)
            yield
        finally:
            host.usage.finished(keep_s, trio.current_time())


async def _until_loaded(host: ModelHost, residency: ResidencyService, wait: _Wait, deadline_s: float | None) -> None:
    """Wait until a model's missing layers are available, or raise StageUnavailable when progress stops.

    Any load in the room counts as progress, because it may be the one that frees memory. Preparing the layers to run
    from disk also counts, and so does a wait for running responses, which have their own timeouts.
    """
    loads = LoadWatch()
    spec = host.served.spec
    stall_s = _stall_s(_size_bytes(spec))
    while gaps := _unspared(host, residency.awaited(host, deadline_s, may_elect=wait.still_s < ELECTION_S)):
        if host.retirement is not Retirement.NONE:
            raise _reloading(host)
        if loads.has_advanced(_loads(host.roster.directory)):
            wait.note_progress()
        if spec and trio.current_time() < wait.began + spare_start_s(host.roster.directory, spec, gaps):
            wait.note_progress()
        if wait.still_s >= stall_s:
            why = f"{host.name} has made no progress for {stall_s:g} s; `meshd ps` shows what holds the memory"
            raise StageUnavailable(gaps, why=black_hole_of_model(host.roster.directory, host.digest) or why)
        await host.routes_changed.wait(PLAN_POLL_S)


def _reloading(host: ModelHost) -> Reloading:
    return Reloading(f"{host.name} is being loaded with another KV type; try again")


def _unspared(host: ModelHost, gaps: list[LayerRange]) -> list[LayerRange]:
    return absent(gaps, spared(host.roster.directory, host.digest)) if gaps else []


def _loads(directory: Directory) -> Iterator[tuple[tuple[NodeId, str], Loading]]:
    """Yield every layer load and every recording of reference outputs in the room, with its node and model digest."""
    for member in working(directory):
        for offer in member.advert.offers:
            if offer.loading is not None:
                yield (member.node_id, offer.digest), offer.loading
            if offer.trial is not None:
                whole = LayerRange(0, max(offer.num_layers, 1))
                yield (member.node_id, offer.digest), Loading(whole, progress=offer.trial, stage=TRIAL_RUN)
