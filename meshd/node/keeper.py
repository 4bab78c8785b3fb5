"""The keeper service, which stores this node's shard of a download that is too large for one disk (`models/spread`).

``meshd pull`` runs in a separate process without peer links. It posts each request to the local node, which authorises
and forwards it. An unreachable keeper causes NotReady, and a keeper's other errors are passed through unchanged.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import Struct

from meshd.background import BackgroundScheduler
from meshd.config import Config
from meshd.directory import Roster
from meshd.election.service import LastRange
from meshd.errors import (
    Busy,
    Conflict,
    LinkLost,
    LocalError,
    MeshdError,
    ModelRefused,
    NotReady,
    PeerError,
    StoreFull,
)
from meshd.hosting.replica.last_range import write_last_range
from meshd.inference.engines import ENGINES, missing_architecture
from meshd.links.codec import pack
from meshd.links.fault import UnknownStreamKind
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.models.eviction.service import Evictor
from meshd.models.files import usable_bytes
from meshd.models.formats.manifest import NEWEST_FORMAT
from meshd.models.formats.qspec import REFUSED, TEMPORARY_QSPEC_FILE
from meshd.models.names import find_model
from meshd.models.spread import messages
from meshd.models.spread.messages import Acknowledged, KeeperRequest, SharePiece, ShareState, TurnState
from meshd.models.spread.share import KeptShare
from meshd.models.storage.store import ModelStore
from meshd.models.trial_launcher import TrialJob, run_trial
from meshd.reconnect import RECONNECT_DELAY_S, ReconnectDeadline
from meshd.system.job_lines import JobLine
from meshd.vocabulary import LayerRange, NodeId, stored_name

# Requests to a storage node use this message type on peer links.
KIND: Final = "keep.request"
QUERY_TIMEOUT_S: Final = 20.0  # This timeout applies to queries for a storage node's state.
WORK_TIMEOUT_S: Final = 300.0  # Other requests get a long timeout, because an SD card may take minutes to flush.
LEASE_S: Final = 30.0  # A download stays locked against other devices for this long after its last request.
# At most this many jobs may record models' reference outputs (qspecs) at the same time.
_MAX_RECORDINGS: Final = 4
# A job that records a model's reference outputs first verifies the weights' hashes. That step counts for this fraction
# of the job's reported progress.
_HASH_PROGRESS_FRACTION: Final = 0.1
# No storage requests are sent to nodes with this version. Several early releases report it, and the first of them would
# mistake the requests for inference steps.
_LEGACY_VERSION: Final = "0.1.0"
_TOO_OLD: Final = "it runs an older meshd; `meshd upgrade` changes that"


@dataclass(slots=True)
class _QspecRecordingJob:
    """The state of a job that records the qspec (reference outputs) for one range of layers."""

    layers: LayerRange
    progress: float = 0.0
    error: MeshdError | None = None
    ended: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class KeeperService:
    """Stores this node's shard of a distributed download, and records the reference outputs (qspec) of its layers.

    Recording jobs run in ``nursery``. ``capacity_mb`` returns this device's memory for weights and KV cache. ``enlist`` adds
    a name and digest to the model list. ``delete_downloads`` is called when a peer deletes a model, and decides which
    files to remove.
    """

    def __init__(
        self,
        roster: Roster,
        links: Links,
        nursery: trio.Nursery,
        *,
        config: Config,
        capacity_mb: Callable[[], int],
        background: BackgroundScheduler,
        evictor: Evictor,
        enlist: Callable[[str, str], object],
        delete_downloads: Callable[[str], Awaitable[None]],
    ) -> None:
        self._roster = roster
        self._links = links
        self._nursery = nursery
        self._config = config
        self._capacity_mb = capacity_mb
        self._background = background
        self._evictor = evictor
        self._enlist = enlist
        self._delete_downloads = delete_downloads
        self._store = ModelStore(config.store, config.state)
        self._disk = trio.Lock()  # This lock prevents a retried request from overtaking the original.
        # This dict maps each model version to the downloading node and its lease's expiry.
        self._leases: dict[str, tuple[NodeId, float]] = {}
        # This maps each model version to the job that records its reference outputs.
        self._turns: dict[str, _QspecRecordingJob] = {}

    def delete_everywhere(self, name: str) -> None:
        """Tell all reachable peers to delete their unfinished downloads of a model."""

        if name != stored_name(name):  # A dtype variant of a model has no files of its own.
            return

        async def tell(node: NodeId) -> None:
            with contextlib.suppress(MeshdError):
                # Errors are ignored. Most peers have no unfinished download of this model, and on a peer that misses
                # the message, the download stays listed.
                await self._pass_on(node, messages.DeleteDownload(name))

        for peer in self._roster.directory.peers:
            self._nursery.start_soon(tell, peer.node_id)

    # --- forwarding requests ------------------------------------------------------------------------------------------

    async def ask(self, node: NodeId | None, request: KeeperRequest) -> bytes:
        """Send a request to a storage node and return its serialised response. None means this node."""
        if node is None or node == self._roster.self_id:
            return pack(await self._follow(request, self._roster.self_id))
        return await self._pass_on(node, request)

    async def _pass_on(self, node: NodeId, request: KeeperRequest) -> bytes:
        member = self._roster.directory.get(node)
        if member is None or not member.is_here:
            raise NotReady("it is not in the room")
        if member.advert.version == _LEGACY_VERSION:
            raise LocalError(_TOO_OLD)
        limit_s = QUERY_TIMEOUT_S if isinstance(request, messages.AskShare) else WORK_TIMEOUT_S
        try:
            with trio.fail_after(limit_s):
                answer = await self._ask_with_retries(node, Message(KIND, {}, pack(request)))
        except trio.TooSlowError:
            raise NotReady(f"it has not answered for {limit_s:g} s") from None
        except UnknownStreamKind:
            raise LocalError(_TOO_OLD) from None
        except PeerError as error:
            raise NotReady(error.message) from None
        if answer is None:
            raise NotReady("it has not answered")
        return bytes(answer.body)

    async def _ask_with_retries(self, node: NodeId, request: Message) -> Message | None:
        """Send a request to a storage node, retrying through brief network outages. All requests are idempotent."""
        reconnect = ReconnectDeadline()
        while True:
            try:
                return await ask_peer(self._links, node, request, bulk=True)
            except LinkLost:
                now = trio.current_time()
                reconnect.lost(node, now)
                if not reconnect.renew(filter(None, [self._roster.directory.get(node)]), now):
                    raise
            await trio.sleep(RECONNECT_DELAY_S)

    # --- handling requests --------------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Handle a peer's request concerning a distributed download, and send the reply."""
        answer = await self._follow(messages.request_untrusted(message.body), peer)
        with trio.move_on_after(WORK_TIMEOUT_S):
            await stream.send(Message(KIND, {}, pack(answer)))
            await stream.end()
            return
        stream.cancel()

    async def _follow(self, request: KeeperRequest, sender: NodeId) -> Struct:
        if isinstance(request, messages.Evict):
            return await self._evict(request.needed_bytes)
        if isinstance(request, messages.ListModel):
            self._enlist(request.name, request.digest)
            return Acknowledged()
        if obstacle := self._obstacle(request.name, sender):
            raise LocalError(obstacle)
        if isinstance(request, messages.DeleteDownload):
            await self._delete_downloads(request.name)
            return Acknowledged()
        if isinstance(request, messages.AskShare) and request.architecture:
            missing = await trio.to_thread.run_sync(missing_architecture, request.architecture, request.needs_llama)
            if missing:
                raise LocalError(missing)
        self._lease(request, sender)
        share = KeptShare(self._store, request.name, request.version)
        if isinstance(request, messages.RecordShare):
            return await self._record(share, request)
        if not isinstance(request, messages.ReadPiece):
            await self._end_turn(request.version)
        async with self._disk:
            if isinstance(request, messages.WritePiece):
                await self._evictor.for_download(len(request.data))
            return await trio.to_thread.run_sync(self._on_disk, share, request, *self._as_advertised())

    async def _evict(self, needed_bytes: int) -> messages.Evicted:
        try:
            return messages.Evicted(tuple(each.text for each in await self._evictor.for_download(needed_bytes)))
        except StoreFull as error:
            return messages.Evicted(refusal=error.message)

    def _obstacle(self, name: str, sender: NodeId) -> str:
        """Return the reason why this node would not serve a model, or an empty string if it would.

        A node should not store the layers of a model that it will not serve.
        """
        config = self._config
        is_added_here = sender == self._roster.self_id and config.room_models is None
        is_own = any(find_model(given, [name]) for given in config.models)
        if not (config.follows_room or is_added_here or is_own):
            return "its settings choose other models: start it with --room-models"
        if not ENGINES["llama"].installed:
            return "it lacks llama.cpp: run `meshd install gguf` there"
        capacity_mb, _ = self._as_advertised()
        return "" if capacity_mb else "it gives no memory to layers"

    def _as_advertised(self) -> tuple[int, str]:
        """Return this node's capacity and site. GPU memory is included only while the node advertises a model."""
        me = self._roster.directory.me
        if me is None:
            return self._capacity_mb(), ""
        return max(self._capacity_mb(), me.advert.capability.capacity_mb), me.advert.site

    def _lease(self, request: messages.ShareRequest, sender: NodeId) -> None:
        """Reserve a download for the device that is pulling it.

        Raises Conflict if another device is pulling the same files. A state query does not take a lease.
        """
        now = trio.current_time()
        self._leases = {version: lease for version, lease in self._leases.items() if now < lease[1]}
        holder, _ = self._leases.get(request.version, (sender, now))
        if holder != sender:
            raise Conflict(f"{self._roster.directory.label(holder)} is downloading {request.name} already")
        if not isinstance(request, messages.AskShare):
            self._leases[request.version] = sender, now + LEASE_S

    def _on_disk(self, share: KeptShare, request: messages.ShareRequest, capacity_mb: int, site: str) -> Struct:
        match request:
            case messages.AskShare():
                sizes = share.sizes()
                return ShareState(capacity_mb, site, usable_bytes(self._store.root), sizes, NEWEST_FORMAT)
            case messages.ReadPiece():
                return SharePiece(share.read(request.file, request.at, request.size_bytes))
            case messages.WritePiece():
                share.write(request.file, request.at, request.data)
            case messages.InstallShare():
                share.install(request.digest, request.ranges)
                self._resume_with(request.digest, request.ranges)
            case messages.DiscardShare():
                share.discard()
        return Acknowledged()

    def _resume_with(self, digest: str, ranges: Sequence[LayerRange]) -> None:
        """Make this node prefer the longest of the downloaded ``ranges`` when layers are next assigned.

        The range is saved as if the node had served it before, because nodes prefer the layers that they last served.
        """
        write_last_range(self._config.state, digest, LastRange(max(ranges, key=len), loaded=False))

    # --- recording ----------------------------------------------------------------------------------------------------

    async def _record(self, share: KeptShare, request: messages.RecordShare) -> TurnState:
        """Start recording the reference outputs (qspec) of this node's layers, or report the running job's progress.

        The job is kept until the shard changes, so a retried request gets the same result.
        """
        turn = self._turns.get(request.version)
        if turn is None or turn.layers != request.layers:
            await self._end_turn(request.version)
            if len(self._turns) >= _MAX_RECORDINGS:
                self._turns = {version: each for version, each in self._turns.items() if not each.ended.is_set()}
            if len(self._turns) >= _MAX_RECORDINGS:
                raise Busy(f"it is already doing trial runs of {_MAX_RECORDINGS} other models")
            turn = self._turns[request.version] = _QspecRecordingJob(request.layers)
            self._nursery.start_soon(self._take_turn, share, turn)
        if turn.error is not None:
            raise turn.error
        return TurnState(turn.progress, turn.ended.is_set())

    async def _end_turn(self, version: str) -> None:
        if (turn := self._turns.pop(version, None)) is not None:
            turn.scope.cancel()
            await turn.ended.wait()

    async def _take_turn(self, share: KeptShare, turn: _QspecRecordingJob) -> None:
        try:
            with turn.scope:
                await self._check_and_record(share, turn)
        except MeshdError as error:
            turn.error = error
        except OSError as error:
            turn.error = LocalError(f"the trial run cannot be started: {error.strerror or error}")
        finally:
            turn.ended.set()

    async def _check_and_record(self, share: KeptShare, turn: _QspecRecordingJob) -> None:
        def checked(_stage: str, done_bytes: int, total_bytes: int) -> None:
            trio.from_thread.check_cancelled()
            turn.progress = _HASH_PROGRESS_FRACTION * done_bytes / max(total_bytes, 1)

        def recorded(line: JobLine) -> None:
            if line.stage:
                turn.progress = _HASH_PROGRESS_FRACTION + (1 - _HASH_PROGRESS_FRACTION) * line.percent / 100

        folder = await trio.to_thread.run_sync(share.check, turn.layers, checked)
        result = await run_trial(
            TrialJob(folder, folder / TEMPORARY_QSPEC_FILE, turn.layers), self._background, recorded
        )
        if result.status == REFUSED:
            raise ModelRefused(f"the qspec was not recorded: {result.last_words}")
        if result.status:
            raise LocalError(
                f"the trial run of layers {turn.layers} has ended with {result.status}: {result.last_words}"
            )
        turn.progress = 1.0
