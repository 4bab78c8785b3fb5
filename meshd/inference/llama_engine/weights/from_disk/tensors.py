"""Reads stored tensors in verified chunks, bypassing the OS page cache.

The manifest has one hash per tensor, but a token needs only some of a tensor's experts. Each tensor is therefore read
in full once, to verify it and to compute a checksum per chunk. Corrupt tensors are reported in the repair log, which
the node watches. The module is thread-safe, and raises WeightsDamaged (naming the tensor) or StateError.
"""

from __future__ import annotations

import contextlib
import math
import struct
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import xxhash

from meshd.errors import MeshdError, WeightsDamaged
from meshd.inference.llama_engine.kernels.packed import PACKED_ROWS
from meshd.models.files import CORRUPTION_ERRNOS, disk_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.storage import repair_log
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.system.disk import READ_BYTES, READERS, UncachedReader

Checksums = dict[str, bytes]
"""Maps each tensor name to the XXH3 checksums of its chunks, concatenated in file order."""
_CHECKSUM: Final = struct.Struct("<Q")


@dataclass(frozen=True, slots=True, eq=False)
class Stripe:
    """The rows ``[first, first + rows)`` of every matrix in a tensor, which has one matrix or one per expert.

    A tensor without experts counts as one matrix, whatever its shape, so that its reads are large. One stripe of one
    matrix is a chunk (*piece* in the code). ``number`` is this stripe's index, and ``siblings`` is the tensor's stripe
    count.
    """

    tensor: TensorInfo
    first: int
    rows: int
    number: int
    siblings: int
    matrices: int

    @property
    def row_bytes(self) -> int:
        return self.tensor.shape[-1]

    @property
    def size_bytes(self) -> int:
        return self.rows * self.row_bytes

    def start_of(self, matrix: int) -> int:
        """Return the file offset at which this range of rows starts in the tensor's matrix number ``matrix``."""
        return self.tensor.start + (matrix * _height(self.tensor, self.matrices) + self.first) * self.row_bytes


def stripes_of(tensor: TensorInfo, matrices: int = 1) -> list[Stripe]:
    """Split the rows of a tensor's ``matrices`` into stripes of about equal size, each for one disk read.

    Stripes start at multiples of `PACKED_ROWS`, as the kernels require.
    """
    height = _height(tensor, matrices)
    tiles = -(-height // PACKED_ROWS)
    most_tiles = max(1, READ_BYTES // max(1, PACKED_ROWS * tensor.shape[-1]))
    count = -(-tiles // most_tiles)
    rows = PACKED_ROWS * -(-tiles // max(1, count))
    firsts = range(0, height, max(1, rows))
    return [
        Stripe(tensor, first, min(rows, height - first), n, len(firsts), matrices) for n, first in enumerate(firsts)
    ]


def _height(tensor: TensorInfo, matrices: int) -> int:
    return math.prod(tensor.shape[:-1]) // matrices


@contextlib.contextmanager
def fatal_errors() -> Iterator[None]:
    """Terminate the process if the block fails to read weights, because later passes would need them too."""
    try:
        yield
    except MeshdError as error:
        raise SystemExit(error.message) from error


class CheckedTensors:
    """Reads and verifies ``tensors`` of the model in ``folder``.

    ``checksums`` covers the tensors that are already verified, and `prove` adds the rest. Once ``uses_cache`` is set,
    chunks that are in the OS page cache are read from there.
    """

    def __init__(self, folder: Path, tensors: Sequence[TensorInfo], checksums: Checksums) -> None:
        self.uses_cache = False
        self._folder = folder
        self._checksums = checksums
        self._sizes = {tensor.name: tensor.size_bytes for tensor in tensors}
        self.stripes: dict[TensorInfo, list[Stripe]] = {}
        # No chunk is larger than this, even with the padding that the kernels need.
        self.largest_bytes = max(READ_BYTES, *(PACKED_ROWS * tensor.shape[-1] for tensor in tensors))
        self._of_thread = threading.local()

    def prove(self, matrices: Mapping[TensorInfo, int], progress: Callable[[float], None]) -> None:
        """Split tensors into chunks, and verify those that have no checksums yet. This must precede any read.

        ``matrices`` maps each tensor to its number of experts, or to 1. ``progress`` is called with the verified
        fraction of all tensors, from 0 to 1. The reader threads call it after every chunk, one at a time, because a
        single embedding table may have 100 GB.
        """
        self.stripes |= {each: stripes_of(each, count) for each, count in matrices.items() if each not in self.stripes}
        unproven = [tensor for tensor in matrices if tensor.name not in self._checksums]
        if not unproven:
            return
        total_bytes = sum(self._sizes.values())
        done_bytes = sum(self._sizes[name] for name in self._checksums)
        reporting = threading.Lock()

        def advance(size_bytes: int) -> None:
            nonlocal done_bytes
            with reporting:
                done_bytes += size_bytes
                progress(done_bytes / total_bytes)

        checksums_of = partial(self._checksums_of, TensorChecks(self._folder), advance)
        damaged = []
        with ThreadPoolExecutor(READERS) as pool:
            for tensor, checksums in zip(unproven, pool.map(checksums_of, unproven), strict=True):
                if checksums is not None:
                    self._checksums[tensor.name] = checksums
                else:
                    damaged.append(tensor.name)
        if damaged:
            raise self.damage(damaged)

    def piece(self, stripe: Stripe, matrix: int) -> memoryview:
        """Read the rows ``stripe`` of one matrix and verify their checksum. The result is valid until this thread's next read."""
        data = self.read_unverified(stripe, matrix)
        number = matrix * stripe.siblings + stripe.number
        (expected,) = _CHECKSUM.unpack_from(self._checksums[stripe.tensor.name], number * _CHECKSUM.size)
        if len(data) != stripe.size_bytes or xxhash.xxh3_64_intdigest(data) != expected:
            raise self.damage([stripe.tensor.name])
        return data

    def whole(self, tensor: TensorInfo) -> Iterator[bytes]:
        """Yield all bytes of a tensor in order, one checked chunk at a time."""
        return (bytes(self.piece(stripe, matrix)) for stripe, matrix in self._pieces(tensor))

    def rows(self, tensor: TensorInfo, numbers: Sequence[int]) -> bytes:
        """Read the rows of ``tensor`` whose indices are in ``numbers``, and return their bytes in that order."""
        stripes = self.stripes[tensor]
        by_stripe: dict[Stripe, set[int]] = {}
        for number in numbers:
            by_stripe.setdefault(stripes[number // stripes[0].rows], set()).add(number)
        found = {}
        for stripe, wanted in by_stripe.items():
            data = self.piece(stripe, 0)
            for number in wanted:
                found[number] = bytes(data[(number - stripe.first) * stripe.row_bytes :][: stripe.row_bytes])
        return b"".join(found[number] for number in numbers)

    def _pieces(self, tensor: TensorInfo) -> Iterator[tuple[Stripe, int]]:
        stripes = self.stripes[tensor]
        matrices = stripes[0].matrices if stripes else 0
        return ((stripe, matrix) for matrix in range(matrices) for stripe in stripes)

    def _checksums_of(self, checks: TensorChecks, advance: Callable[[int], None], tensor: TensorInfo) -> bytes | None:
        """Return the checksums of a tensor's chunks, or None if the tensor is corrupt."""
        pieces = checks.passing(
            tensor, (self.read_unverified(stripe, matrix) for stripe, matrix in self._pieces(tensor))
        )
        checksums = bytearray()
        try:
            with disk_errors(self._folder):
                for piece in pieces:
                    checksums += _CHECKSUM.pack(xxhash.xxh3_64_intdigest(piece))
                    advance(len(piece))
        except WeightsDamaged:
            return None
        return bytes(checksums)

    def read_unverified(self, stripe: Stripe, matrix: int) -> memoryview:
        """Read one chunk without verifying it. The result is empty if that part of the disk is unreadable."""
        if not hasattr(self._of_thread, "reader"):
            self._of_thread.reader = UncachedReader(self.largest_bytes)
        reader: UncachedReader = self._of_thread.reader
        with disk_errors(self._folder):
            try:
                path = self._folder / stripe.tensor.file
                return reader.read_sparing(path, stripe.start_of(matrix), stripe.size_bytes, from_cache=self.uses_cache)
            except OSError as error:
                if error.errno not in CORRUPTION_ERRNOS:
                    raise
                return memoryview(b"")

    def damage(self, names: Sequence[str]) -> WeightsDamaged:
        """Report corrupt tensors in the repair log, and return the error."""
        return WeightsDamaged(repair_log.append(self._folder, "damaged", names).text("the model"))
