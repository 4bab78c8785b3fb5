"""One model's vision service, which encodes images for local and remote requests.

Every entry node tries the nodes with a projector in the same order, so a later turn finds its cached embeddings
whichever entry node receives it. If a node fails, hangs or is busy, the next is tried. If none is left, the request
waits for nodes that are reloading or may be in a brief network outage. This module implements `inference.images.Vision`.

It raises CallerError for an unreadable image, UnsupportedParameter if no node can run the projector, Busy if the nodes
are overloaded, and StageUnavailable if no node with the first layer responds.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Final, TypeVar

import trio

from meshd.chain.vision.cache import CachedImage, ImageCache
from meshd.chain.vision.decoder import MAX_MEMORY_BYTES, NEEDS_MEMORY
from meshd.chain.vision.messages import KEEPALIVE_INTERVAL_S, BadPicture, Look, PictureFile, Seen, Unknown, Working
from meshd.directory import Directory, Roster
from meshd.errors import (
    BadFrame,
    Busy,
    CallerError,
    EngineFailed,
    LinkLost,
    MeshdError,
    ModelRefused,
    NotReady,
    StageUnavailable,
    UnsupportedParameter,
)
from meshd.eventlog import EventLog
from meshd.fair_queue import FairQueue
from meshd.inference.images import MAX_IMAGE_BYTES, Picture
from meshd.inference.load_progress import LoadWatch
from meshd.inference.served import ServedModel
from meshd.inference.text import messages as wire
from meshd.inference.text.child import ResourceLimitExceeded, TextChild
from meshd.links.interface import Links, Message, Stream
from meshd.memory_ledger import MemoryNeed, ledger
from meshd.models.sizes.projector import PROCESS_BYTES, image_cache_bytes
from meshd.models.storage.store import LocalModel
from meshd.reconnect import GRACE_S, RECONNECT_DELAY_S, ReconnectDeadline
from meshd.system import device
from meshd.vocabulary import DEFAULT_SESSIONS, MB, LayerRange, NodeId

# Decoding an image file into pixels may take at most this long.
DECODE_TIMEOUT_S: Final = 30.0
# Computing an image's embeddings may take this long, which allows for a large projector on a single-board computer.
ENCODE_TIMEOUT_S: Final = 1800.0
SILENCE_TIMEOUT_S: Final = 3.0  # A peer that is silent for this long during encoding counts as lost.
# This limits the number of images in this node's encoding queue. A guest gets half, which is a place for each of a
# model's running requests.
MAX_JOBS: Final = 2 * DEFAULT_SESSIONS
# One message may take this long to transfer, provided that the peer still answers pings.
_TRANSFER_TIMEOUT_S: Final = 60.0 + MAX_IMAGE_BYTES / (256 << 10)
# Expired images are removed from the cache at this interval.
_EXPIRY_INTERVAL_S: Final = 60.0
_LOAD_STALL_S: Final = 60.0  # An image waits this long for a load of the first layer that makes no progress.
_FIRST_DECODER_BYTES: Final = 64 * MB  # This decodes a screenshot.
_FIRST_LAYER: Final = LayerRange(0, 1)

_T = TypeVar("_T")


class _Job:
    """The task of decoding and encoding one image in this node's subprocesses."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.done = trio.Event()
        self.result: CachedImage | MeshdError = NotReady("the model was unloaded from this node; try again")


class VisionService:
    """Encodes the images in one model's requests, locally or on a peer.

    If ``threads`` is 0, all cores are used. Images are cached for ``keep_s``.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        threads: int,
        keep_s: float,
        log_line: Callable[[str], None],
    ) -> None:
        self._roster, self._log, self._links, self._served = roster, log, links, served
        self._threads, self._log_line = threads, log_line
        self._cache = ImageCache(keep_s)
        self._nursery: trio.Nursery | None = None
        self._children: dict[str, TextChild] = {}
        # Requests carry only a hash of their tenant's name, and the room's owner has the empty name.
        self._queue = FairQueue(MAX_JOBS, "images", owner=_sha256(b""))

    async def run(self) -> None:
        """Run image encoding jobs until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                while True:
                    await trio.sleep(_EXPIRY_INTERVAL_S)
                    self._cache.expire(trio.current_time())
            finally:
                self._nursery = None

    # --- as an entry --------------------------------------------------------------------------------------------------

    @property
    def sees(self) -> bool:
        local = self._served.local
        return local is not None and bool(local.projector or encoders(self._roster.directory, local.spec.digest, ""))

    async def describe(self, tenant: str, data: bytes) -> Picture:
        sha256 = await trio.to_thread.run_sync(_sha256, data)
        await self._await_first_layer()
        offered = encoders(self._roster.directory, self._local.spec.digest, sha256)
        look = Look(next(iter(offered.values()), ""), tenant, sha256)
        return Picture(look.projector, tenant, sha256, data, (await self._ask_room(look, data)).layout)

    async def rows(self, picture: Picture) -> bytes:
        known = await self._ask_room(Look(picture.projector, picture.tenant, picture.sha256, rows=True), picture.data)
        if known.layout != picture.layout:
            raise EngineFailed("two nodes tile this image differently: upgrade all nodes")
        return known.rows

    async def _ask_room(self, look: Look, data: bytes) -> CachedImage:
        if known := self._known(look):
            return known
        failures: dict[NodeId, MeshdError] = {}
        reconnect = ReconnectDeadline()
        adverts_fresh_at = trio.current_time() + GRACE_S
        while (known := await self._ask_each(look, data, failures)) is None:
            lost = [peer for peer in self._roster.directory.peers if isinstance(failures.get(peer.node_id), LinkLost)]
            for member in lost:
                reconnect.lost(member.node_id, trio.current_time())
            has_unloaded = any(error.code == NotReady.code for error in failures.values())
            may_be_stale = has_unloaded and trio.current_time() < adverts_fresh_at
            if not (reconnect.renew(lost, trio.current_time()) or may_be_stale):
                raise self._refusal(failures)
            await trio.sleep(RECONNECT_DELAY_S)
        return known

    async def _await_first_layer(self) -> None:
        """Wait while the first layer is in no node's memory but is expected back, and no spare can encode instead."""
        digest, watch, reconnect = self._local.spec.digest, LoadWatch(), ReconnectDeadline()
        until = trio.current_time() + GRACE_S
        while not (directory := self._roster.directory).replicas(_FIRST_LAYER, digest):
            if encoders(directory, digest, ""):
                return
            now = trio.current_time()
            if watch.has_advanced((node, load) for node, load in directory.loads(digest).items() if 0 in load.layers):
                until = now + _LOAD_STALL_S
            absent = (peer for peer in directory.peers if peer.advert.offer.projector)
            if not reconnect.renew(absent, now) and now >= until:
                return
            await trio.sleep(RECONNECT_DELAY_S)

    async def _ask_each(self, look: Look, data: bytes, failures: dict[NodeId, MeshdError]) -> CachedImage | None:
        """Try each node in turn and return the first result. Errors are recorded in ``failures``."""
        await self._await_first_layer()
        for node, projector in encoders(self._roster.directory, self._local.spec.digest, look.sha256).items():
            if projector != look.projector:
                continue
            try:
                if node == self._roster.self_id:
                    return await self._encode_here(look, data)
                return self._remember(look, await self._ask(node, look, data))
            except CallerError:
                raise
            except MeshdError as error:
                failures[node] = error
        return None

    def _refusal(self, failures: Mapping[NodeId, MeshdError]) -> MeshdError:
        why = "; ".join(f"{self._roster.directory.label(node)}: {error.message}" for node, error in failures.items())
        codes = {error.code for error in failures.values()}
        if codes == {ModelRefused.code}:
            return UnsupportedParameter(f"no node can encode images ({why})")
        if Busy.code in codes:
            return Busy(why)
        why = why or self._served.no_projector or "none of them has the model's projector"
        return StageUnavailable([_FIRST_LAYER], why=f"the nodes with the first layer encode images ({why})")

    async def _ask(self, node: NodeId, look: Look, data: bytes) -> CachedImage:
        """Ask a peer for an image's layout or embeddings.

        A large message is slow over weak Wi-Fi, so the peer's liveness is judged by the link's pings.
        """
        link, began = await self._links.get(node), trio.current_time()
        outcome: CachedImage | MeshdError = LinkLost(f"silent for {SILENCE_TIMEOUT_S:g} s")

        async def converse() -> None:
            nonlocal outcome
            try:
                with trio.fail_after(DECODE_TIMEOUT_S + MAX_JOBS * ENCODE_TIMEOUT_S):
                    outcome = await self._converse(await link.open(look.message(), bulk=True), look, data)
            except trio.TooSlowError:
                outcome = LinkLost("it did not finish the image")
            except MeshdError as error:
                outcome = error
            nursery.cancel_scope.cancel()

        async with link.watch(), trio.open_nursery() as nursery:
            nursery.start_soon(converse)
            while trio.current_time() < max(began, link.last_heard) + SILENCE_TIMEOUT_S:
                await trio.sleep(KEEPALIVE_INTERVAL_S / 4)
            nursery.cancel_scope.cancel()
        if isinstance(outcome, MeshdError):
            raise outcome
        return outcome

    async def _converse(self, stream: Stream, look: Look, data: bytes) -> CachedImage:
        try:
            while (message := await _receive(stream)).kind in (Unknown.KIND, Working.KIND):
                if message.kind == Unknown.KIND:
                    await stream.send(PictureFile(data).message())
        finally:
            stream.cancel()
        if message.kind == BadPicture.KIND:
            raise CallerError(BadPicture.read_untrusted(message).reason)
        seen, spec = Seen.read_untrusted(message), self._local.spec
        size = 4 * spec.hidden_size * seen.layout.rows if look.rows else 0
        if len(seen.rows) != size or max(seen.layout.ids) >= spec.vocab_size:
            raise BadFrame("it sent rows or ids that do not fit the model")
        return CachedImage(seen.layout, seen.rows)

    # --- as a node with the projector ---------------------------------------------------------------------------------

    async def serve(self, _peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve a ``vision.*`` stream. A raised error aborts the stream."""
        look = Look.read_untrusted(message)
        known, data = self._cache.get(look, trio.current_time()), b""
        if known is None or (look.rows and not known.rows and known.pixels is None):
            await stream.send(Unknown().message())
            data = PictureFile.read_untrusted(await _receive(stream)).data
            if await trio.to_thread.run_sync(_sha256, data) != look.sha256:
                raise BadFrame("the image does not match its declared hash")
        try:
            known = await self._encode_here(look, data, known, stream)
        except CallerError as error:
            await stream.send(BadPicture(error.message[:1000]).message())
        else:
            await stream.send(Seen(known.layout, known.rows if look.rows else b"").message())
        await stream.end()

    async def _encode_here(
        self, look: Look, data: bytes, known: CachedImage | None = None, requester: Stream | None = None
    ) -> CachedImage:
        """Compute an image's layout or embeddings on this node.

        The job runs in the service's nursery. Once started, it finishes even if the client disconnects, so that a retry
        can use the result.
        """
        known = known or self._cache.get(look, trio.current_time())
        if known is not None and (known.rows or not look.rows):
            return known
        if self._nursery is None or look.projector != self._served.offered_projector:
            raise NotReady("this node does not hold that projector")
        job = _Job()
        self._nursery.start_soon(self._work, job, look, data, known.pixels if known else None)
        try:
            while not job.done.is_set():
                with trio.move_on_after(KEEPALIVE_INTERVAL_S):
                    await job.done.wait()
                if requester is not None:
                    await requester.send(Working().message())
        finally:
            job.scope.cancel()
        if isinstance(job.result, MeshdError):
            raise job.result
        return job.result

    async def _work(self, job: _Job, look: Look, data: bytes, pixels: wire.Pixels | None) -> None:
        try:
            with job.scope:
                async with self._queue.turn(look.tenant):
                    job.result = self._known(look) or await self._project(look, pixels or await self._decode(data))
        except MeshdError as error:
            job.result = error
        finally:
            job.done.set()

    async def _decode(self, data: bytes) -> wire.Pixels:
        """Decode an image file in the decoder process.

        Only the decoder reads the image's size, so its reservation doubles until it suffices. A larger image also gets the
        memory of the encoder process, which is stopped for that.
        """
        size_bytes = _FIRST_DECODER_BYTES
        while True:
            try:
                return await self._decode_within(data, size_bytes)
            except CallerError as error:
                if error.param != NEEDS_MEMORY:
                    raise
                if 2 * size_bytes > ledger().obtainable_bytes:
                    await self._stop_encoder()
                most_bytes = int(min(MAX_MEMORY_BYTES, ledger().obtainable_bytes))
                if size_bytes >= most_bytes:
                    raise
                size_bytes = min(2 * size_bytes, most_bytes)

    async def _decode_within(self, data: bytes, memory_bytes: int) -> wire.Pixels:
        try:
            async with ledger().reserve(MemoryNeed("decoding the image", memory_bytes)):
                return await self._call(
                    "decoder", [], wire.DecodePicture(data, memory_bytes), wire.Pixels, DECODE_TIMEOUT_S
                )
        except ResourceLimitExceeded as cost:
            raise CallerError(f"the image takes {cost} to unpack") from None

    async def _project(self, look: Look, pixels: wire.Pixels) -> CachedImage:
        began, arguments = trio.current_time(), [str(self._local.folder), str(self._threads or device.cores())]
        try:
            async with self._encoder_memory():
                made = await self._call(
                    "encoder", arguments, wire.ProjectPicture(pixels, look.rows), wire.Projected, ENCODE_TIMEOUT_S
                )
        except ResourceLimitExceeded as cost:
            raise EngineFailed(f"the model's projector takes {cost}") from None
        if look.rows:
            seconds, rows = round(trio.current_time() - began, 2), made.layout.rows
            text = f"encoded an image as {rows} rows in {seconds} s"
            self._log.emit("picture", text=text, model=self._local.spec.name, rows=rows, seconds=seconds)
        return self._remember(look, CachedImage(made.layout, made.rows, None if look.rows else pixels))

    @asynccontextmanager
    async def _encoder_memory(self) -> AsyncIterator[None]:
        """Provide the memory of the encoder process for one call.

        That memory is budgeted with the first layer. A node that has the layer only as a spare borrows it from the ledger.
        """
        engine, record = self._served.engine, self._local.projector
        if record is None or (engine is not None and engine.info.layers.start == 0):
            yield
            return
        async with ledger().reserve(MemoryNeed("encoding the image", record.size_bytes + PROCESS_BYTES)):
            try:
                yield
            finally:
                await self._stop_encoder()

    async def _stop_encoder(self) -> None:
        if child := self._children.get("encoder"):
            with trio.CancelScope(shield=True):
                await child.stop()
            await ledger().refresh()

    async def _call(
        self, module: str, arguments: list[str], request: wire.TextRequest, shape: type[_T], limit_s: float
    ) -> _T:
        if self._nursery is None:
            raise NotReady("the model was unloaded from this node; try again")
        if module not in self._children:
            self._children[module] = TextChild(self._nursery, f"meshd.chain.vision.{module}", arguments, self._log_line)
        return await self._children[module].call(wire.pack(request), shape, limit_s)

    # --- shared helpers -----------------------------------------------------------------------------------------------

    @property
    def _local(self) -> LocalModel:
        if self._served.local is None:
            raise NotReady("this node knows no model yet")
        return self._served.local

    def _known(self, look: Look) -> CachedImage | None:
        known = self._cache.get(look, trio.current_time())
        return known if known is not None and (known.rows or not look.rows) else None

    def _remember(self, look: Look, image: CachedImage) -> CachedImage:
        self._cache.put(look, image, trio.current_time(), image_cache_bytes(self._local.spec))
        return image


def encoders(directory: Directory, digest: str, sha256: str) -> dict[NodeId, str]:
    """Return the nodes that can encode images, each mapped to the hash of its vision projector.

    The nodes are in the order in which to try them for this image. Faster devices come first, and images are spread
    over devices of similar speed by rendezvous hashing. Nodes that have the first layer only as a spare come last.
    """
    members = [each for each in directory.replicas(_FIRST_LAYER, digest) if each.advert.offer.projector]
    fastest = min((each.advert.capability.layer_ms_64 for each in members), default=0.0) or math.inf
    members.sort(
        key=lambda each: (
            each.last_resort,
            int(math.log2(max(each.advert.capability.layer_ms_64 / fastest, 1.0))),
            _sha256(f"{each.node_id} {sha256}".encode()),
        )
    )
    spares = [each for each in directory.spares(digest) if 0 in (each.advert.offer.layers or ())]
    return {each.node_id: projector for each in (*members, *spares) if (projector := each.advert.offer.projector)}


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


async def _receive(stream: Stream) -> Message:
    with trio.move_on_after(_TRANSFER_TIMEOUT_S):
        if (message := await stream.receive()) is not None:
            return message
    raise LinkLost("the connection broke while an image was being encoded")
