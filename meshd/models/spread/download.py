"""Coordinates a download whose layers are spread across the room's devices.

The Hub has no hashes for byte ranges, and the digest needs every tensor. One process therefore reads and hashes the
whole source in order, as for any pull (`hub_scatter.py`). Instead of storing the layer files, it forwards each to a
*keeper*, the device that the planner would assign it to. The keepers then record the qspec in turn, because each
layer's input is the previous layer's output, and install their layers.

The pull waits for an unresponsive keeper. If that keeper does not return or has lost data, the layers are reassigned.
The other keepers keep their data, which is read back for hashing. Only pulls import this module. All calls block, and
may raise StoreFull, ModelRefused or LocalError.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol, TypeVar

from meshd.errors import LocalError, StoreFull
from meshd.models.download.huggingface.hub_scatter import ScatteredDownload
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.qspec import TEMPORARY_QSPEC_FILE, noise_of, notes_of, qspec_bytes
from meshd.models.formats.spec import open_folder
from meshd.models.spread.messages import (
    PIECE_BYTES,
    SMALL_FILES,
    Acknowledged,
    Answer,
    AskShare,
    DiscardShare,
    InstallShare,
    KeeperRequest,
    ListModel,
    ReadPiece,
    RecordShare,
    SharePiece,
    ShareState,
    TurnState,
    WritePiece,
)
from meshd.models.storage.layer_files import files_of
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import MB, LayerRange, NodeId

KEEPER_TIMEOUT_S = 90.0  # The pull waits this long for a node to respond again, for example after a reboot.
# A request to an unresponsive node is retried after this delay.
PAUSE_S = 1.0
# A node that is recording reference outputs is polled for progress at this interval.
_POLL_S: Final = 0.1
_MAX_ASSIGNMENT_ROUNDS: Final = 5  # One pull assigns layers to nodes at most this many times.
_MAX_CONCURRENT_REQUESTS: Final = 16
# Installing needs disk space for this many copies of the model's metadata files and reference outputs (qspec).
_COPIES: Final = 3

_Result = TypeVar("_Result")


class KeeperAway(LocalError):
    """A node that stores layers for the download does not respond."""


class KeeperFailed(LocalError):
    """A node that stores layers cannot fulfil a request, but another node might."""


@dataclass(frozen=True, slots=True)
class Keeper:
    """A device that can store layers for a download. ``begun_bytes`` is how much of each layer it already has."""

    node_id: NodeId
    capacity_mb: int
    site: str
    free_bytes: int
    begun_bytes: Sequence[int]


Shares = Sequence[tuple[NodeId, LayerRange]]
"""The assignment of layer ranges to nodes, in layer order."""


class KeeperRoom(Protocol):
    """The interface through which a pull reaches the room's devices that can store layers, via the local node."""

    def nodes(self) -> Mapping[NodeId, str]:
        """Return the names of the live nodes, the local one first. The result is empty if no local node uses this store."""

    def ask(self, node: NodeId, request: KeeperRequest, answer: type[Answer]) -> Answer:
        """Send a request to a node, and return its response.

        Raises KeeperAway or KeeperFailed. Raises ModelRefused or LocalError if trying another node would not help.
        """

    def divide(self, model: LocalModel, keepers: Sequence[Keeper]) -> Shares:
        """Assign the model's layers to the given devices. The result is empty if their disks are too small."""


class SpreadDownload:
    """A download that distributes the layers of ``model`` across the room's devices.

    The model's config and tokenizer are already in its folder, but its digest is not known yet.
    """

    def __init__(
        self,
        room: KeeperRoom,
        model: LocalModel,
        source: ScatteredDownload,
        *,
        tell: Progress,
        warn: Callable[[str], None],
    ) -> None:
        assert model.folder is not None  # noqa: S101 - only synthetic test models have no folder
        self._room = room
        self._model = model
        self._folder = model.folder
        self._source = source
        self._tell = tell
        self._warn = warn
        self.tensors = source.tensors
        self._about = model.spec.name, source.version
        self._anatomy = open_folder(model.folder).anatomy
        self._names: Mapping[NodeId, str] = {}
        self._states: dict[NodeId, ShareState] = {}
        self._shares: Shares = ()

    def download(self) -> dict[str, str]:
        """Download every layer to its assigned node, and return each tensor's SHA-256."""
        return self._in_rounds(self._download)

    def record(self) -> None:
        """Have the nodes record the model's reference outputs (qspec), and save them in the model's folder.

        The manifest must already exist.
        """

        def record() -> None:
            if not self._shares:
                self._download()
            self._record()

        self._in_rounds(record)

    def install(self, digest: str) -> None:
        """Have each node install its layers. The local store must already have the model, without layers."""
        for node in self._states:
            ranges = tuple(layers for keeper, layers in self._shares if keeper == node)
            request = InstallShare(*self._about, digest, ranges) if ranges else DiscardShare(*self._about)
            try:
                self._ask(node, request, Acknowledged)
            except LocalError as error:
                if ranges:
                    self._warn(f"{error.message}; the device that serves its layers will download them again")

    def list_model(self, digest: str) -> None:
        """Add the installed model to the room's model list."""
        self._ask(next(iter(self._names)), ListModel(self._model.spec.name, digest), Acknowledged)

    def _in_rounds(self, work: Callable[[], _Result]) -> _Result:
        for _ in range(_MAX_ASSIGNMENT_ROUNDS - 1):
            try:
                return work()
            except KeeperFailed as error:
                self._warn(f"{error.message}; the layers are divided again")
                self._shares = ()
        try:
            return work()
        except KeeperFailed as error:
            raise LocalError(f"{error.message}; pull again to resume") from error

    def _ask(self, node: NodeId, request: KeeperRequest, answer: type[Answer]) -> Answer:
        give_up: float | None = None
        while True:
            try:
                return self._room.ask(node, request, answer)
            except KeeperAway as error:
                if give_up is None:
                    give_up = time.monotonic() + KEEPER_TIMEOUT_S
                    self._warn(f"{self._names[node]} does not answer; waiting up to {KEEPER_TIMEOUT_S:.0f} s for it")
                if time.monotonic() >= give_up:
                    raise KeeperFailed(f"{self._names[node]} is still offline ({error.message})") from error
            except KeeperFailed as error:
                raise KeeperFailed(f"{self._names[node]}: {error.message}") from error
            time.sleep(PAUSE_S)

    # --- assigning layers to nodes ------------------------------------------------------------------------------------

    def _choose_shares(self) -> None:
        self._names = self._room.nodes()
        self._states = {}
        with ThreadPoolExecutor(_MAX_CONCURRENT_REQUESTS) as pool:
            asked = {node: pool.submit(self._state_of, node) for node in self._names}
        left_out = []
        for node, answer in asked.items():
            try:
                self._states[node] = answer.result()
            except (KeeperAway, KeeperFailed) as error:
                left_out.append(f". {self._names[node]} stores none: {error.message}")
        keepers = [self._keeper(node, state) for node, state in self._states.items()]
        self._shares = self._room.divide(self._model, keepers)
        name = self._model.spec.name
        if not self._shares:
            needed_mb = self._model.spec.weight_bytes(self._model.spec.whole) // MB
            sizes_mb = {each.node_id: (each.free_bytes + sum(each.begun_bytes)) // MB for each in keepers}
            disks = ", ".join(f"{self._names[node]} {size_mb} MB" for node, size_mb in sizes_mb.items())
            raise StoreFull(
                f"{name} takes {needed_mb} MB in whole layers, and the room's disks have too little ({disks or 'none'}): "
                f"free some with `meshd rm NAME` or add a device, and pull again{''.join(left_out)}"
            )
        shares = ", ".join(f"{self._names[node]} {layers}" for node, layers in self._shares)
        self._warn(f"this disk is too small for {name}, so the room's devices store its layers: {shares}")

    def _state_of(self, node: NodeId) -> ShareState:
        """Return a node's free space and progress. Raises KeeperAway, or KeeperFailed if it cannot store the model."""
        state = self._room.ask(
            node, AskShare(*self._about, self._model.architecture, self._model.needs_llama), ShareState
        )
        if state.newest_format < self._model.manifest_format:
            raise KeeperFailed("its meshd is too old for this model, so upgrade it")
        return state

    def _keeper(self, node: NodeId, state: ShareState) -> Keeper:
        spec = self._model.spec
        small_bytes = sum(path.stat().st_size for path in self._folder.iterdir() if path.name in SMALL_FILES)
        reserved_bytes = _COPIES * (small_bytes + qspec_bytes(spec))
        if node == next(iter(self._names)):
            reserved_bytes += self._source.missing_non_tensor_bytes
        layers = (LayerRange(layer, layer + 1) for layer in range(spec.num_layers))
        begun = [sum(state.sizes.get(file, 0) for file in files_of(self._anatomy, each)) for each in layers]
        return Keeper(node, state.capacity_mb, state.site, max(state.free_bytes - reserved_bytes, 0), begun)

    def _download(self) -> dict[str, str]:
        self._choose_shares()
        keepers: dict[str, list[NodeId]] = {}
        for node, layers in self._shares:
            for file in files_of(self._anatomy, layers):
                if node not in keepers.setdefault(file, []):
                    keepers[file].append(node)
        with ThreadPoolExecutor(1) as sender:
            files = _RemoteLayerFiles(self._ask, self._about, keepers, self._states, sender)
            return self._source.run(self._tell, files)

    # --- the qspec ----------------------------------------------------------------------------------------------------

    def _record(self) -> None:
        """Have each node in turn record the reference outputs (qspec) for its layers.

        The unfinished file is relayed from each node to the next through the local folder.
        """
        folder = self._folder
        spec = self._model.spec
        draft = folder / TEMPORARY_QSPEC_FILE
        small = [folder / name for name in SMALL_FILES if name != QSPEC_FILE and (folder / name).is_file()]
        handed: list[Path] = []
        for node, layers in self._shares:
            for path in (*small, *handed):
                self._send(node, path)
            for path in handed:
                path.unlink()
            self._await_turn(node, layers)
            handed = [draft, notes_of(draft), noise_of(draft, layers.end)]
            for path in [folder / QSPEC_FILE] if layers.end == spec.num_layers else handed:
                self._receive(node, path)
        for node in dict.fromkeys(node for node, _ in self._shares):
            self._send(node, folder / QSPEC_FILE)

    def _await_turn(self, node: NodeId, layers: LayerRange) -> None:
        sizes = self._model.spec.layer_bytes
        before_bytes = sum(sizes[: layers.start])
        own_bytes = sum(sizes[layers.start : layers.end])
        while True:
            turn = self._ask(node, RecordShare(*self._about, layers), TurnState)
            self._tell("qspec", before_bytes + int(turn.progress * own_bytes), sum(sizes))
            if turn.done:
                return
            time.sleep(_POLL_S)

    def _send(self, node: NodeId, path: Path) -> None:
        with path.open("rb") as file:
            for at in range(0, max(path.stat().st_size, 1), PIECE_BYTES):
                self._ask(node, WritePiece(*self._about, path.name, at, file.read(PIECE_BYTES)), Acknowledged)

    def _receive(self, node: NodeId, path: Path) -> None:
        with path.open("wb") as file:
            while data := self._ask(
                node, ReadPiece(*self._about, path.name, file.tell(), PIECE_BYTES), SharePiece
            ).data:
                file.write(data)


class _Ask(Protocol):
    def __call__(self, node: NodeId, request: KeeperRequest, answer: type[Answer]) -> Answer: ...


class _RemoteLayerFiles:
    """Implements `hub_scatter.LayerFiles` on the disks of the room's nodes.

    ``keepers`` maps each file to the nodes that store it. A tied embedding goes to the nodes of both the first and the
    last layer. One chunk is sent while the next is downloaded.
    """

    def __init__(
        self,
        ask: _Ask,
        about: tuple[str, str],
        keepers: Mapping[str, Sequence[NodeId]],
        states: Mapping[NodeId, ShareState],
        sender: ThreadPoolExecutor,
    ) -> None:
        self._ask = ask
        self._about = about
        self._keepers = keepers
        self._states = states
        self._sender = sender
        self._sending: Future[None] | None = None
        self._file = ""
        self._at = 0
        self._unsent = bytearray()  # This buffers the data for `_file`, starting at offset `_at`.

    def size(self, file: str) -> int:
        return min(self._states[node].sizes.get(file, 0) for node in self._keepers[file])

    def write(self, file: str, at: int, data: bytes | memoryview) -> None:
        if (file, at) != (self._file, self._at + len(self._unsent)):
            self._send(len(self._unsent))
            self._file = file
            self._at = at
        self._unsent += data
        while len(self._unsent) >= PIECE_BYTES:
            self._send(PIECE_BYTES)

    def read(self, file: str, start: int, end: int) -> Iterator[bytes]:
        for at in range(start, end, PIECE_BYTES):
            request = ReadPiece(*self._about, file, at, min(PIECE_BYTES, end - at))
            data = self._ask(self._keepers[file][0], request, SharePiece).data
            if len(data) != request.size_bytes:
                raise KeeperFailed(f"{file} was cut off on its keeper's disk")
            yield data

    def flush(self) -> None:
        self._send(len(self._unsent))
        self._await_sent()

    def discard(self) -> None:
        for node in self._states:
            # If a node fails to delete its files, they remain as a partial download, which the next pull verifies
            # again.
            with contextlib.suppress(KeeperFailed):
                self._ask(node, DiscardShare(*self._about), Acknowledged)

    def _send(self, size_bytes: int) -> None:
        if not size_bytes:
            return
        request = WritePiece(*self._about, self._file, self._at, bytes(self._unsent[:size_bytes]))
        del self._unsent[:size_bytes]
        self._at += size_bytes
        self._await_sent()
        self._sending = self._sender.submit(self._deliver, request)

    def _await_sent(self) -> None:
        """Wait until the last chunk has been sent.

        If sending failed, every later call raises the same error, so no further chunks are written after the missing
        one.
        """
        if self._sending is not None:
            self._sending.result()

    def _deliver(self, request: WritePiece) -> None:
        for node in self._keepers[request.file]:
            self._ask(node, request, Acknowledged)
