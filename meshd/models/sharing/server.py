"""Serves model files and tensors to peers, and handles their requests to keep files (`promises.py`).

Resource use is bounded: there are few concurrent streams, each holds one chunk in memory, and files are read in
threads. Only what the manifest lists is served, and names from the network are never used as paths. Removing a model
fails its open streams. Errors reach the peer through its stream.

Each tensor is verified while it is sent. A damaged one is recorded in the repair log and withheld until it is repaired.
The qspec is verified in the same way, and discarded if it is damaged.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import trio

from meshd.errors import Busy, ModelNotFound, ModelRefused, StoreMissing
from meshd.links.interface import Message, Stream
from meshd.links.pacing import paced_pieces
from meshd.models.eviction import notices
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, QSPEC_FILE, TensorInfo, read_capped
from meshd.models.formats.digest import RunningHash, damaged_tensors, hash_tensor
from meshd.models.formats.manifest import MANIFEST_FILE, format_of
from meshd.models.formats.sidecars import SIDECARS, sidecars_of
from meshd.models.formats.spec import ModelFolder
from meshd.models.hash_model import HashModel
from meshd.models.sharing.messages import (
    LARGE_PIECE_BYTES,
    PIECE_BYTES,
    FilePiece,
    FileRequest,
    ManifestRequest,
    PartsRequest,
    Promise,
    PromiseRequest,
    ShareOffer,
)
from meshd.models.storage import backup, repair_log
from meshd.models.storage.shard import COMPANION_CAP_BYTES, METADATA_FILES, read_part
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.storage.store_thread import in_store_thread
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.vocabulary import LayerRange, NodeId

# At most this many transfers are served concurrently.
MAX_STREAMS: Final = 4
# A request is rejected as busy if this many are already queued.
MAX_WAITING: Final = 32
STALLED_S: Final = 30.0  # A send times out after this long if the peer stops reading.
_MAX_OPEN_MODELS: Final = 4


@dataclass(frozen=True, slots=True)
class _OpenModel:
    """A stored model that is open for serving to peers, with its layer ranges, tensor locations and checksums."""

    model: StoredModel
    held: tuple[LayerRange, ...]
    tensors: Mapping[str, TensorInfo]
    qspec_sha256: str
    checks: TensorChecks

    def new_hash(self, tensor: TensorInfo) -> RunningHash:
        """Return a hasher that produces the expected SHA-256 if the tensor's bytes are intact."""
        return hashlib.sha256() if tensor.name in SIDECARS else self.checks.new_hash(tensor)

    def find(self, name: str) -> tuple[TensorInfo, str]:
        """Return the location and SHA-256 of a tensor or sidecar. Raises ModelNotFound."""
        manifest = self.model.manifest
        if (sidecar := SIDECARS.get(name)) and (record := sidecar.record_in(manifest)):
            return sidecar.as_tensor(record), record.sha256
        if name not in self.tensors or name not in manifest.tensors:
            raise ModelNotFound(f"{self.model.name} has no tensor {name[:200]!r} here")
        return self.tensors[name], manifest.tensors[name].sha256


class ShareServer:
    """Serves peers' requests for model files, which arrive on streams whose kind begins with ``models.``.

    ``synthetic_models`` returns the synthetic test models that this node serves.
    """

    def __init__(self, store: ModelStore, synthetic_models: Callable[[], Iterable[HashModel]]) -> None:
        self._store = store
        self._synthetic_models = synthetic_models
        self._places = trio.CapacityLimiter(MAX_STREAMS)
        # These requests have their own limiters, so that they do not queue behind multi-gigabyte transfers.
        self._limiters_by_kind = {
            kind: trio.CapacityLimiter(MAX_STREAMS) for kind in (ManifestRequest.KIND, PromiseRequest.KIND)
        }
        self._open_models: dict[str, _OpenModel] = {}
        self._damaged: set[tuple[str, str]] = set()  # Each entry is a model digest and a tensor name.
        self.sent_bytes = 0

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve one request. Any error raised is sent to the peer and ends the stream."""
        del peer  # No access check is needed, because every connected peer is a cluster member and may fetch any model.
        places = self._limiters_by_kind.get(message.kind, self._places)
        if places.statistics().tasks_waiting >= MAX_WAITING:
            raise Busy("too many peers fetch from this node")
        async with places:
            if message.kind == ManifestRequest.KIND:
                ask = ManifestRequest.read_untrusted(message)
                await _send(stream, (await self._offer(ask.digest, ask.format or 1)).message())
            elif message.kind == PromiseRequest.KIND:
                await self._promise(PromiseRequest.read_untrusted(message), stream)
            elif message.kind == FileRequest.KIND:
                file = FileRequest.read_untrusted(message)
                await self._send_file(await self._open_model(file.digest), file.name, file.at, stream)
            else:
                tensors = PartsRequest.read_untrusted(message)
                await self._send_tensors(await self._open_model(tensors.digest), tensors, stream)
            await stream.end()

    async def _offer(self, digest: str, newest: int) -> ShareOffer:
        for model in self._synthetic_models():
            if model.digest == digest:
                return ShareOffer(model.name, "", (), {}, b"", rehearsal=f"{model.name},seed={model.seed}")
        self._open_models.pop(digest, None)  # A new transfer is starting, so the model is read from disk again.
        shelf = await self._open_model(digest)
        if format_of(shelf.model.manifest) > newest:
            raise ModelNotFound(f"this node has no model {digest} that your version can read")
        return await in_store_thread(_offer_of, shelf)

    async def _promise(self, request: PromiseRequest, stream: Stream) -> None:
        model = (await self._open_model(request.digest)).model
        if await in_store_thread(notices.is_posted, model.path, request.files, request.token):
            return
        folder = await in_store_thread(model.open)
        for file in request.files:
            is_given = await in_store_thread(_keeps, model, folder, file)
            await _send(stream, Promise(file, is_given).message())

    async def _open_model(self, digest: str) -> _OpenModel:
        shelf = self._open_models.get(digest)
        if shelf is None:
            shelf = await in_store_thread(self._open, digest)
            while len(self._open_models) >= _MAX_OPEN_MODELS:
                del self._open_models[next(iter(self._open_models))]
            self._open_models[digest] = shelf
        return shelf

    def _open(self, digest: str) -> _OpenModel:
        try:
            model = self._store.by_digest(digest)
        except StoreMissing:
            # The error is converted, because the requesting peer would take StoreMissing to mean that its own store is
            # missing.
            raise ModelNotFound("the peer's model store is missing") from None
        if model is None:
            raise ModelNotFound(f"this node has no model {digest}")
        # The large file of reference outputs (qspec) is not checked, because the peer expects a reply within seconds.
        backup.restore(model.path, qspec=False)
        folder = model.open()
        with disk_errors(model.path):
            qspec_sha256 = backup.qspec_sha256(model.path)
            return _OpenModel(model, folder.held(), folder.checkpoint.tensors, qspec_sha256, TensorChecks(model.path))

    async def _send_file(self, shelf: _OpenModel, name: str, offset: int, stream: Stream) -> None:
        path = shelf.model.path / name
        try:
            size_bytes = (await in_store_thread(path.stat)).st_size
        except OSError:
            raise ModelNotFound(f"{shelf.model.name} has no {name} here") from None
        is_checked = name == QSPEC_FILE and offset == 0 and bool(shelf.qspec_sha256)
        total = hashlib.sha256()
        for at in range(offset, size_bytes, PIECE_BYTES):
            data = await in_store_thread(_piece_of, path, at)
            total.update(data)
            is_last = at + len(data) == size_bytes
            if not data or (is_checked and is_last and total.hexdigest() != shelf.qspec_sha256):
                break
            await self._give(stream, 0, at, data)
        else:
            return
        await trio.to_thread.run_sync(backup.restore, shelf.model.path)
        raise ModelNotFound(f"{name} of {shelf.model.name} is damaged on the peer's disk")

    async def _send_tensors(self, shelf: _OpenModel, request: PartsRequest, stream: Stream) -> None:
        piece_bytes = LARGE_PIECE_BYTES if request.large else PIECE_BYTES
        for index, (name, offset) in enumerate(request.parts):
            await self._send_tensor(shelf, name, offset, piece_bytes, partial(self._give, stream, index))

    async def _send_tensor(
        self, shelf: _OpenModel, name: str, offset: int, piece_bytes: int, give: Callable[[int, bytes], Awaitable[None]]
    ) -> None:
        model = shelf.model
        tensor, sha256 = shelf.find(name)
        key = model.spec.digest, tensor.name
        if key in self._damaged:
            if await trio.to_thread.run_sync(_hash, model, tensor) != sha256:
                raise ModelNotFound(f"{tensor.name} of {model.name} is damaged on the peer's disk")
            self._damaged.discard(key)
        at = offset
        # A transfer that resumes in the middle of a tensor cannot be hashed here. If the receiver finds the tensor
        # corrupt, it requests the whole tensor again.
        total = None if offset else shelf.new_hash(tensor)
        while at < tensor.size_bytes:
            data = await in_store_thread(_read, model, tensor, at, piece_bytes, total)
            is_last = at + len(data) == tensor.size_bytes
            if is_last and total is not None and await in_store_thread(_result, model, total) != sha256:
                self._damaged.add(key)
                # Optional files such as the vision projector are not logged for repair. They are verified, and fetched
                # again if needed, together with the layer that uses them.
                if tensor.name not in SIDECARS:
                    await trio.to_thread.run_sync(repair_log.append, model.path, "damaged", [tensor.name])
            await give(at, data)
            at += len(data)

    async def _give(self, stream: Stream, index: int, at: int, data: bytes) -> None:
        stream.deprioritise()
        for piece in paced_pieces(data, stream.background_bytes_per_s):
            await _send(stream, FilePiece(index, at, piece).message())
            at += len(piece)
            self.sent_bytes += len(piece)


async def _send(stream: Stream, message: Message) -> None:
    with trio.move_on_after(STALLED_S):
        await stream.send(message)
        return
    raise Busy("a peer stopped reading")


def _piece_of(path: Path, at: int) -> bytes:
    """Read a chunk to send. Returns empty bytes on a read error."""
    try:
        with path.open("rb") as file:
            file.seek(at)
            return file.read(PIECE_BYTES)
    except OSError:
        return b""


def _read(model: StoredModel, tensor: TensorInfo, at: int, piece_bytes: int, total: RunningHash | None) -> bytes:
    """Read a chunk of a tensor to send, and feed it to the running hash ``total``."""
    try:
        data = read_part(model.path, tensor, at, piece_bytes)
    except OSError as error:
        raise ModelNotFound(f"{model.name} is no longer here") from error
    if not data:
        raise ModelNotFound(f"{tensor.file} of {model.name} is cut off here")
    if total is not None:
        total.update(memoryview(data))
    return data


def _result(model: StoredModel, total: RunningHash) -> str:
    """Finalise a hash. This rereads the tensor if its fast checksum does not match."""
    try:
        return total.hexdigest()
    except OSError as error:
        raise ModelNotFound(f"{model.name} is no longer here") from error


def _hash(model: StoredModel, tensor: TensorInfo) -> str:
    try:
        return hash_tensor(model.path, tensor)
    except OSError as error:
        raise ModelNotFound(f"{model.name} is no longer here") from error


def _keeps(model: StoredModel, folder: ModelFolder, file: str) -> bool:
    """Return whether all tensors of a layer file (`TensorGroups.files`) are on this disk and intact.

    This also cancels any pending eviction of the file.
    """
    names = folder.anatomy.files().get(file)
    if names is None:
        return False
    try:
        tensors = folder.checkpoint.need(names)
        notices.take_down(model.path, {tensor.file for tensor in tensors})
        damaged = damaged_tensors(model.path, model.manifest, tensors)
    except (ModelRefused, OSError):
        return False
    if damaged:
        repair_log.append(model.path, "damaged", damaged)
    return not damaged


def _offer_of(shelf: _OpenModel) -> ShareOffer:
    path, sidecars = shelf.model.path, sidecars_of(shelf.model.manifest)
    sizes = {name: (path / name).stat().st_size for name in (*METADATA_FILES, QSPEC_FILE) if (path / name).is_file()}
    files = {name: size for name, size in sizes.items() if size <= COMPANION_CAP_BYTES}
    name, _, dtype = shelf.model.name.partition("@")
    return ShareOffer(
        name=name,
        dtype=dtype,
        held=shelf.held,
        files=files,
        large_qspec=0 if QSPEC_FILE in files else sizes.get(QSPEC_FILE, 0),
        qspec_sha256=shelf.qspec_sha256,
        promises=True,
        keeps_replaced=True,
        manifest=read_capped(path / MANIFEST_FILE, JSON_CAP_BYTES),
        sidecars=tuple(record.sha256 for sidecar, record in sidecars.items() if (path / sidecar.file).is_file()),
    )
