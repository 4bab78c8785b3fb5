"""Downloads a model, or the part that some layers need, from peers.

`fetch_metadata` gets the small files (manifest, config, tokenizer, qspec), which are all that an entry node needs.
`fetch` gets a layer range's tensors from several peers in parallel. Each tensor is verified against its SHA-256 in the
manifest, and the manifest against the requested digest. Only the qspec is taken on trust, because no digest covers it.

Layers arrive in order, and a long range is installed in parts during the transfer. A layer file appears in the model's
folder only once it is complete and verified, so `layer_files.held_layers` always shows what can be loaded.

Received bytes stay on disk, so a transfer resumes after a peer fails. A peer that sends corrupt data is logged and
skipped for a minute, which gives it time to repair its copy, or until its daemon restarts.

Raises ModelNotFound (no peer has the model), ModelRefused, StoreFull, StateError or LinkLost.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import trio

from meshd.directory import Directory, Member, Roster
from meshd.errors import (
    BadFrame,
    LinkLost,
    LocalError,
    MeshdError,
    ModelNotFound,
    ModelRefused,
    StateError,
    StoreFull,
    UsageError,
)
from meshd.eventlog import EventLog
from meshd.links.interface import Links
from meshd.models.eviction.service import Evictor
from meshd.models.files import MIN_FREE_BYTES
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.manifest import NEWEST_FORMAT, Manifest, SidecarRecord, as_dtype, parse_manifest_untrusted
from meshd.models.formats.qspec import QspecFile, largest_qspec_bytes
from meshd.models.formats.sidecars import Sidecar
from meshd.models.formats.spec import group_tensors
from meshd.models.hash_model import parse_hash_model
from meshd.models.sharing.file_transfer import FileTransfer
from meshd.models.sharing.messages import ManifestRequest, ShareOffer
from meshd.models.sharing.transfer import PeerSource, Transfer
from meshd.models.storage.incoming_sidecar import IncomingSidecar
from meshd.models.storage.later_sidecar import add_sidecar
from meshd.models.storage.shard import (
    IncomingShard,
    TensorRepair,
    WantedTensor,
    free_name,
    read_metadata_files,
    shard_key,
)
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.status.coverage import missing
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId, stored_name

MAX_SOURCE_PEERS: Final = 4  # A fetch downloads from this many peers at once.
# A peer has this long to reply when asked which files of a model it has.
OFFER_TIMEOUT_S: Final = 10.0
# A peer that sent corrupt data is skipped for this long.
PEER_BAN_S: Final = 60.0
PART_BYTES: Final = 512 * MB  # A long layer range is installed in parts of at least this size.
# A layer range is installed in at most this many parts, because each installation rewrites the backup of the model's
# config and tokenizer files.
_MAX_PARTS: Final = 6
# The transfer counts for this fraction of the reported progress. The rest is for verifying and flushing the last part.
_TRANSFER_PROGRESS_FRACTION: Final = 0.95

Progress = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class _VerifiedOffer:
    """A peer's offer of a model, with its verified manifest."""

    node: NodeId
    offer: ShareOffer
    manifest: Manifest


class Fetcher:
    """Fetches models from peers, one fetch at a time.

    Only peers for which ``suits`` returns true are contacted. With an ``evictor``, spare layers are deleted to make
    space.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        store: ModelStore,
        suits: Callable[[NodeId], bool] = lambda _peer: True,
        *,
        evictor: Evictor | None = None,
    ) -> None:
        self._roster = roster
        self._log = log
        self._links = links
        self._store = store
        self._suits = suits
        self._evictor = evictor
        self._one_at_a_time = trio.Lock()
        self._one_qspec_at_a_time = trio.Lock()
        # This maps each peer that is banned for sending corrupt data to its epoch at the time. The epoch changes when
        # the peer's daemon restarts, which lifts the ban.
        self.barred: dict[NodeId, int] = {}
        self._barred_until: dict[NodeId, float] = {}
        self.received_bytes = 0

    async def fetch_metadata(self, digest: str) -> LocalModel:
        """Fetch a model's metadata files without its weights.

        These are enough to accept requests, take part in layer placement and verify other nodes.
        """
        async with self._one_at_a_time:
            offers = await self._offers(digest)
            for _, offer in offers:
                computed = _synthetic_model(offer.rehearsal, digest)
                if computed is not None:
                    return computed
            stored = await trio.to_thread.run_sync(self._store.by_digest, digest)
            if stored is None:
                found = await self._proven(digest, offers)
                async with self._downloading(shard_key(self._base(found[0])), digest, found[0].offer.name):
                    shard, chosen = await self._begin(digest, found)
                    async with self._first_qspec(digest, found) as qspec:
                        stored = await self._install(shard, chosen, digest, None, qspec=qspec)
            return await trio.to_thread.run_sync(LocalModel.stored, stored)

    async def fetch(self, digest: str, layers: LayerRange, progress: Progress = lambda _share: None) -> StoredModel:
        """Fetch everything that ``layers`` need into the store. ``progress`` is called with the completed fraction."""
        async with self._one_at_a_time:
            found = await self._proven(digest, await self._offers(digest, layers))
            async with self._downloading(shard_key(self._base(found[0])), digest, found[0].offer.name):
                shard, chosen = await self._begin(digest, found)
                async with self._first_qspec(digest, found) as qspec:
                    await self._require_space(await trio.to_thread.run_sync(shard.lacking_bytes, layers))
                    receive = partial(
                        self._receive_layers,
                        shard,
                        layers,
                        found,
                        lambda share: progress(_TRANSFER_PROGRESS_FRACTION * share),
                    )
                    install = partial(self._install, shard, chosen, digest, layers, progress, qspec=qspec)
                    await receive()
                    try:
                        return await install()
                    except ModelRefused:
                        if not await trio.to_thread.run_sync(shard.wanted, layers):
                            raise
                    await receive()  # Tensors that were corrupted on the local disk are fetched again.
                    return await install()

    async def _receive_layers(
        self, shard: IncomingShard, layers: LayerRange, found: list[_VerifiedOffer], progress: Progress
    ) -> None:
        """Fetch the missing tensors of ``layers``.

        If the model is already in the store, every part but the last is installed as soon as it is complete.
        """
        base = self._base(found[0])
        stored = await trio.to_thread.run_sync(self._store.by_digest, base)
        transfer = self._new_transfer(shard, await trio.to_thread.run_sync(shard.wanted, layers), base, progress)

        async def install_parts(name: str) -> None:
            with contextlib.suppress(MeshdError):  # The final install will hit the same error and report it.
                for part in _parts(shard.manifest.spec, layers)[:-1]:
                    await transfer.wait_for(set(shard.names(part)))
                    await trio.to_thread.run_sync(shard.install_part, name, part)

        failure = None
        async with trio.open_nursery() as nursery:
            if stored is not None:
                nursery.start_soon(install_parts, stored.name)
            try:
                await self._run(transfer, _sources(found))
            except MeshdError as error:
                # The error is raised outside the nursery, which would wrap it in an exception group.
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def repair(self, digest: str, folder: Path, names: Collection[str]) -> None:
        """Fetch and overwrite the damaged tensors ``names`` of the model in ``folder``."""
        async with self._one_at_a_time:
            found = await self._proven(digest, await self._offers(digest), most=2 * MAX_SOURCE_PEERS)
            repair = await trio.to_thread.run_sync(TensorRepair, folder, names)
            transfer = self._new_transfer(repair, repair.wanted(), self._base(found[0]), lambda _share: None)
            await self._run(transfer, _sources(found))

    async def repair_small_files(self, digest: str, folder: Path) -> list[str]:
        """Replace the damaged config, tokenizer and template files in ``folder``, and return their names."""
        await trio.to_thread.run_sync(self._store.folder.check)
        async with self._one_at_a_time:
            found = await self._proven(digest, await self._offers(digest))
            async with self._downloading(shard_key(self._base(found[0])), digest, found[0].offer.name):
                shard, _ = await self._begin_with_peer_files(digest, found)
                return await trio.to_thread.run_sync(shard.restore_metadata_files, folder)

    async def adopt_sidecar(self, sidecar: Sidecar, digest: str, folder: Path) -> SidecarRecord | None:
        """Find a peer that has an optional model file, such as a vision projector, and add it to the local manifest.

        The file itself is not fetched. Returns its hash and size, or None if no peer has it.
        """
        if record := await self._find_sidecar(sidecar, digest):
            async with self._one_at_a_time, _in_thread(self._store.new_folder()) as scratch:
                await trio.to_thread.run_sync(add_sidecar, folder, sidecar, record, scratch)
        return record

    async def _find_sidecar(self, sidecar: Sidecar, digest: str) -> SidecarRecord | None:
        for group in self._to_ask(digest):
            offers = [(node, offer) for node, offer in await self._ask(group, digest) if offer.sidecars]
            with contextlib.suppress(ModelNotFound):
                for each in await self._proven(digest, offers, most=len(offers)):
                    record = sidecar.record_in(each.manifest)
                    if record is not None and record.sha256 in each.offer.sidecars:
                        return record
        return None

    async def sidecar(self, sidecar: Sidecar, digest: str, folder: Path, progress: Progress) -> None:
        """Fetch an optional model file (sidecar), such as the vision projector, that the manifest in ``folder`` lists."""
        async with self._one_at_a_time:
            incoming = await trio.to_thread.run_sync(IncomingSidecar, self._store, folder, sidecar)
            await self._require_space(incoming.lacking_bytes)
            async with self._downloading(incoming.key, digest, incoming.manifest.spec.name):
                await self._receive_sidecar(incoming, sidecar, digest, progress)

    async def _receive_sidecar(
        self, incoming: IncomingSidecar, sidecar: Sidecar, digest: str, progress: Progress
    ) -> None:
        error: MeshdError = ModelNotFound(f"no peer has the model's {sidecar}")
        for group in self._to_ask(digest):
            offers = await self._ask(group, digest)
            sources = [
                PeerSource(node, frozenset({sidecar.file}))
                for node, offer in offers
                if incoming.sha256 in offer.sidecars
            ]
            transfer = self._new_transfer(incoming, incoming.wanted(), digest, progress)
            try:
                return await self._run(transfer, sources)
            except LinkLost as lost:
                error = lost if sources else error
        raise error

    async def qspec(self, digest: str) -> None:
        """Fetch a stored model's reference outputs (qspec) from a peer, if the local file is missing or outdated."""
        stored = await trio.to_thread.run_sync(self._store.by_digest, digest)
        if stored is None:
            raise ModelNotFound(f"no model {digest} in the store")
        async with self._one_qspec_at_a_time:
            own = await trio.to_thread.run_sync(_own_qspec, stored)
            # Another task may have fetched a current file while this one waited for the lock.
            if own is None or own.dated:
                await self._renew_qspec(stored, own.size_bytes if own else 0)

    async def _renew_qspec(self, stored: StoredModel, dated_bytes: int) -> None:
        digest = stored.spec.digest
        last: MeshdError = ModelNotFound("no peer has a qspec of this model")
        for node, offer in await self._offers(digest):
            # This skips peers that have no reference outputs, or whose file is as large as the outdated local one. A
            # file in the current format would differ in size, because its header is longer.
            if offer.qspec_bytes in (0, dated_bytes):
                continue
            try:
                async with self._qspec_from(_VerifiedOffer(node, offer, stored.manifest), digest) as path:
                    await trio.to_thread.run_sync(self._keep_qspec, stored, path)
            except MeshdError as error:
                last = error
            else:
                return
        raise last

    async def promisers(self, digest: str, *, is_replaced: bool) -> dict[NodeId, str]:
        """Return the names of the peers that store layers of the model and can promise to keep them."""
        offers = [each for group in self._to_ask(digest) for each in await self._ask(group, digest)]
        keepers = (node for node, offer in offers if offer.can_promise(is_replaced=is_replaced))
        return {node: self._roster.directory.label(node) for node in keepers}

    async def _require_space(self, needed_bytes: int) -> None:
        if self._evictor is not None:
            await self._evictor.for_download(needed_bytes)
        await trio.to_thread.run_sync(self._store.require_space, needed_bytes)

    # --- offers -------------------------------------------------------------------------------------------------------

    def _to_ask(self, digest: str) -> Iterator[list[Member]]:
        """Yield batches of peers to query: first those that serve the model, then others that may have its files."""
        directory = self._roster.directory
        serving = holders(directory, digest)
        known = {member.node_id for member in serving}
        alive = (each for each in directory.peers if each.is_available)
        for members in (serving, [member for member in alive if member.node_id not in known]):
            suitable = [member for member in members if self._suits(member.node_id)]
            for at in range(0, len(suitable), 2 * MAX_SOURCE_PEERS):
                yield suitable[at : at + 2 * MAX_SOURCE_PEERS]

    async def _offers(self, digest: str, layers: LayerRange | None = None) -> list[tuple[NodeId, ShareOffer]]:
        """Ask the nearest peers which files of a model they have. Raises ModelNotFound if none has the model.

        More peers are queried until their responses cover ``layers``, because the device that pulled the model may be
        distant or may not serve it.
        """
        self.barred = {n: epoch for n, epoch in self.barred.items() if trio.current_time() < self._barred_until[n]}
        found: list[tuple[NodeId, ShareOffer]] = []
        for group in self._to_ask(digest):
            found += await self._ask([m for m in group if self.barred.get(m.node_id) != m.advert.epoch], digest)
            if found and _cover(found, layers):
                break
        if not found:
            raise ModelNotFound(f"no peer that can be reached has model {digest}")
        if layers is not None and not _cover(found[:MAX_SOURCE_PEERS], layers):
            found.sort(key=lambda each: _lacking(each[1], layers))
        return found

    async def _ask(self, asked: list[Member], digest: str) -> list[tuple[NodeId, ShareOffer]]:
        answers: dict[NodeId, ShareOffer] = {}

        async def ask(node: NodeId) -> None:
            try:
                with trio.fail_after(OFFER_TIMEOUT_S):
                    stream = await (await self._links.get(node)).open(
                        ManifestRequest(digest, NEWEST_FORMAT).message(), bulk=True
                    )
                    try:
                        await stream.end()
                        message = await stream.receive()
                    finally:
                        stream.cancel()
                if message is not None:
                    answers[node] = ShareOffer.read_untrusted(message)
            except BadFrame as error:
                self._bar(node, error.message)
            except (MeshdError, trio.TooSlowError):
                return  # A peer that fails or times out is skipped, because the fetch can use another one.

        async with trio.open_nursery() as nursery:
            for member in asked:
                nursery.start_soon(ask, member.node_id)
        return [(m.node_id, answers[m.node_id]) for m in asked if m.node_id in answers]

    async def _proven(
        self, digest: str, offers: list[tuple[NodeId, ShareOffer]], most: int = MAX_SOURCE_PEERS
    ) -> list[_VerifiedOffer]:
        """Return up to ``most`` offers whose manifests match ``digest``."""
        found: list[_VerifiedOffer] = []
        for node, offer in offers:
            try:
                manifest = await trio.to_thread.run_sync(_manifest_of, offer, digest)
            except ModelRefused as error:
                self._bar(node, error.message)
            else:
                found.append(_VerifiedOffer(node, offer, manifest))
            if len(found) == most:
                break
        if not found:
            raise ModelNotFound(f"no peer offers a valid manifest of model {digest}")
        return found

    # --- downloads ----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _downloading(self, key: str, digest: str, name: str) -> AsyncIterator[None]:
        """Mark the download as running inside this block.

        It is listed under the model's local name, or under ``name`` if the model is not stored yet.
        """
        stored = await trio.to_thread.run_sync(self._store.by_digest, digest)
        async with _in_thread(self._store.downloads.running(key, stored_name(stored.name if stored else name))):
            yield

    @contextlib.asynccontextmanager
    async def _first_qspec(self, digest: str, found: list[_VerifiedOffer]) -> AsyncIterator[Path | None]:
        """Download the reference outputs (qspec) from the first peer that can deliver them, and yield the file's path.

        Yields None if no peer offers them or the model is already stored.
        """
        is_new = await trio.to_thread.run_sync(self._store.by_digest, digest) is None
        offering = [each for each in found if is_new and each.offer.qspec_bytes]
        path = None
        async with contextlib.AsyncExitStack() as stack:
            for each in offering:
                try:
                    path = await stack.enter_async_context(self._qspec_from(each, digest))
                    break
                except MeshdError as error:
                    if each is offering[-1] or isinstance(error, StoreFull | StateError):
                        raise
            yield path

    @contextlib.asynccontextmanager
    async def _qspec_from(self, found: _VerifiedOffer, digest: str) -> AsyncIterator[Path]:
        """Download a model's reference outputs (qspec) from a peer, and yield the path of the temporary file."""
        size = found.offer.qspec_bytes
        if size > largest_qspec_bytes(found.manifest.spec):
            raise BadFrame(f"no qspec of this model has {size} bytes")
        # No space is requested for a small file, because it fits in the disk space that the store always keeps free.
        needed_bytes = size if size > MIN_FREE_BYTES else 0
        async with _in_thread(self._store.new_folder(needed_bytes)) as scratch:
            path = scratch / QSPEC_FILE
            await FileTransfer(self._links, found.node, digest, QSPEC_FILE, size).save(path, found.offer.qspec_sha256)
            self.received_bytes += size
            yield path

    async def _begin(self, digest: str, found: list[_VerifiedOffer]) -> tuple[IncomingShard, _VerifiedOffer]:
        """Prepare to receive a model's tensors, and return the receiver with the peer offer that supplied its manifest."""
        stored = await trio.to_thread.run_sync(self._store.by_digest, digest)
        if stored is None:
            return await self._begin_with_peer_files(digest, found)
        return await self._begin_with_own(stored, found[0]), found[0]

    async def _begin_with_peer_files(
        self, digest: str, found: list[_VerifiedOffer]
    ) -> tuple[IncomingShard, _VerifiedOffer]:
        """Prepare to receive tensors, fetching the config and tokenizer from the first peer that has valid ones."""
        last: MeshdError = ModelNotFound(f"no peer gave the files of model {digest}")
        for each in found:
            try:
                small = {
                    name: await self._file(each.node, digest, name, size)
                    for name, size in each.offer.files.items()
                    if name != QSPEC_FILE
                }
                base = self._base(each)
                return await trio.to_thread.run_sync(IncomingShard, self._store, base, each.offer.manifest, small), each
            except ModelRefused as error:
                self._bar(each.node, error.message)
                last = error
            except LocalError:
                raise  # This is a local disk error, so trying another peer would not help.
            except MeshdError as error:  # This peer is gone, busy or stalled, so the next one is tried.
                last = error
        raise last

    async def _begin_with_own(self, stored: StoredModel, found: _VerifiedOffer) -> IncomingShard:
        """Prepare to receive tensors for a model whose config and tokenizer are already stored locally.

        If those files do not match the manifest, the error reports a local change, and the peer is not banned.
        """
        small = await trio.to_thread.run_sync(read_metadata_files, stored)
        try:
            return await trio.to_thread.run_sync(
                IncomingShard, self._store, self._base(found), found.offer.manifest, small
            )
        except ModelRefused as error:
            raise ModelRefused(
                f"the copy of {stored.name} in {stored.path} was changed here ({error.message}): put the file back, or "
                f"'meshd rm {stored.name.partition('@')[0]}' and fetch it again"
            ) from error

    async def _run(self, transfer: Transfer, sources: list[PeerSource]) -> None:
        try:
            await transfer.run(sources)
        finally:
            self.received_bytes += transfer.received_bytes

    def _new_transfer(
        self,
        into: IncomingShard | TensorRepair | IncomingSidecar,
        wanted: list[WantedTensor],
        base: str,
        progress: Progress,
    ) -> Transfer:
        def has_outage(node: NodeId) -> bool:
            member = self._roster.directory.get(node)
            return member is not None and member.is_unresponsive and member.may_return

        return Transfer(into, wanted, base, self._links, progress=progress, on_liar=self._bar, has_outage=has_outage)

    async def _file(self, node: NodeId, digest: str, name: str, size: int) -> bytes:
        """Fetch one small file of exactly ``size`` bytes."""
        content = await FileTransfer(self._links, node, digest, name, size).read()
        self.received_bytes += size
        return content

    async def _install(
        self,
        shard: IncomingShard,
        found: _VerifiedOffer,
        digest: str,
        layers: LayerRange | None,
        progress: Progress = lambda _share: None,
        *,
        qspec: Path | None,
    ) -> StoredModel:
        def hashed(_stage: str, done_bytes: int, total_bytes: int) -> None:
            trio.from_thread.run_sync(
                progress, 1.0 - (1.0 - _TRANSFER_PROGRESS_FRACTION) * (1.0 - done_bytes / max(total_bytes, 1))
            )

        name = await trio.to_thread.run_sync(free_name, self._store, found.offer.name, self._base(found))
        await trio.to_thread.run_sync(shard.install, name, layers, hashed, qspec)
        stored = await trio.to_thread.run_sync(self._store.by_digest, digest)
        if stored is None:
            raise ModelRefused(f"{name} was fetched and is not in the store")
        return stored

    def _keep_qspec(self, stored: StoredModel, path: Path) -> None:
        if QspecFile(path, stored.manifest.spec).dated and _own_qspec(stored):
            raise ModelNotFound("the peer's qspec is of an earlier version too")
        self._store.add_qspec(stored, path)

    @staticmethod
    def _base(found: _VerifiedOffer) -> str:
        """Return the digest under which an offered model's files are stored.

        A variant such as ``@int8`` has its own digest, but uses the files of its base model.
        """
        return found.manifest.spec.digest

    def _bar(self, node: NodeId, reason: str) -> None:
        directory = self._roster.directory
        member = directory.get(node)
        if member is not None:
            self.barred[node], self._barred_until[node] = member.advert.epoch, trio.current_time() + PEER_BAN_S
        label = directory.label(node)
        self._log.emit("liar", text=f"{label} sent corrupt data: {reason}", peer=node, peer_name=label, reason=reason)


def holders(directory: Directory, digest: str) -> list[Member]:
    """Return the peers that may have the model's files, nearest first. Peers that hold no layers come after the others."""
    found = [
        member
        for member in directory.focused(digest).peers
        if digest == member.advert.offer.digest and member.is_present and member.incompatible is None
    ]
    return sorted(
        found,
        key=lambda m: (
            m.last_resort,
            # Peers that store the model as shardable come first, because a new node copies that setting from the first
            # peer.
            not m.advert.offer.divided,
            m.advert.offer.layers is None,
            m.rtt_ms if m.rtt_ms is not None else 1e3,
            m.node_id,
        ),
    )


def _sources(found: list[_VerifiedOffer]) -> list[PeerSource]:
    return [PeerSource(each.node, _names(each.manifest, each.offer.held)) for each in found]


def _parts(spec: ModelSpec, layers: LayerRange) -> list[LayerRange]:
    """Split ``layers`` into the parts that are installed one after another."""
    count = max(1, min(spec.stored_bytes(layers) // PART_BYTES, _MAX_PARTS, len(layers)))
    return [LayerRange(*ends) for ends in pairwise(layers.start + len(layers) * at // count for at in range(count + 1))]


def _cover(offers: list[tuple[NodeId, ShareOffer]], layers: LayerRange | None) -> bool:
    held = [part for _, offer in offers for part in offer.held]
    return layers is None or not missing(held, layers)


def _lacking(offer: ShareOffer, layers: LayerRange) -> int:
    """Return how many of these layers are missing from a peer's offer."""
    return sum(map(len, missing(offer.held, layers)))


def _synthetic_model(text: str, digest: str) -> LocalModel | None:
    try:
        model = parse_hash_model(text)
    except UsageError:
        return None
    return LocalModel(model.spec, rehearsal=model) if model.digest == digest else None


def _manifest_of(offer: ShareOffer, digest: str) -> Manifest:
    """Parse the offered manifest. Raises ModelRefused unless the model or its dtype variant has ``digest``."""
    manifest = parse_manifest_untrusted(offer.manifest)
    spec = as_dtype(manifest.spec, offer.dtype) if offer.dtype else manifest.spec
    if spec.digest != digest:
        raise ModelRefused(f"a manifest for digest {manifest.spec.digest} came, {digest} was asked for")
    return manifest


def _names(manifest: Manifest, held: tuple[LayerRange, ...]) -> frozenset[str]:
    """Return the names of the tensors in a peer's layer ranges. Ranges beyond the model's end are ignored."""
    layers = manifest.spec.num_layers
    anatomy = group_tensors(manifest.tensors, layers, manifest.spec.tied)
    return frozenset(name for part in held if part.end <= layers for name in anatomy.names(part))


@contextlib.asynccontextmanager
async def _in_thread(blocking: contextlib.AbstractContextManager[Path]) -> AsyncIterator[Path]:
    """Enter and exit a blocking context manager in a worker thread."""
    stack = contextlib.ExitStack()
    try:
        yield await trio.to_thread.run_sync(lambda: stack.enter_context(blocking))
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(stack.close)


def _own_qspec(stored: StoredModel) -> QspecFile | None:
    """Open a stored model's reference outputs (qspec), or return None if the file is missing or unreadable."""
    try:
        return QspecFile(stored.qspec, stored.manifest.spec)
    except (MeshdError, OSError):
        return None
