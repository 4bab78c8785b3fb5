"""Downloads one file from one peer.

Small files are read into memory. The qspec, which can reach a gigabyte, is written to disk. Raises LinkLost, BadFrame,
ModelRefused for corrupt data, StoreFull, StateError, or the peer's own error.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from meshd.errors import BadFrame, Busy, LinkLost, ModelRefused
from meshd.links.interface import Links
from meshd.models.files import disk_errors
from meshd.models.sharing.messages import FilePiece, FileRequest
from meshd.models.sharing.transfer import MAX_PEER_FAILURES, closed_in_thread, stalled
from meshd.system.open_files import OpenFiles
from meshd.vocabulary import NodeId

# The delay before a retry is this long, multiplied by the number of consecutive failures.
_PAUSE_S: Final = 1.0


class FileTransfer:
    """A single-use transfer of the file ``name`` of a model, which has exactly ``size_bytes``."""

    def __init__(self, links: Links, node: NodeId, digest: str, name: str, size_bytes: int) -> None:
        self._links = links
        self._node = node
        self._digest = digest
        self._name = name
        self._size_bytes = size_bytes
        self._at = 0

    async def read(self) -> bytes:
        content = bytearray()

        async def take(data: bytes) -> None:
            content.extend(data)

        await self._receive(take)
        return bytes(content)

    async def save(self, path: Path, sha256: str) -> None:
        """Download the file to ``path``. If the peer provided a ``sha256``, the transfer resumes after a lost connection."""
        total = hashlib.sha256()
        files = OpenFiles()

        def append(data: bytes) -> None:
            with disk_errors(path.parent):
                if not self._at:
                    path.write_bytes(b"")
                files.write(path, self._at, data)
            total.update(data)

        def close() -> None:
            with disk_errors(path.parent):
                files.close()

        failures = 0
        while self._at < self._size_bytes:
            before = self._at
            try:
                async with closed_in_thread(close):
                    await self._receive(lambda data: trio.to_thread.run_sync(append, data))
            except (LinkLost, Busy):
                failures = 1 if self._at > before else failures + 1
                if not (sha256 and self._at) or failures > MAX_PEER_FAILURES:
                    raise
                await trio.sleep(_PAUSE_S * failures)
        if sha256 and total.hexdigest() != sha256:
            raise ModelRefused(f"{self._name} arrived corrupted: its SHA-256 is not the offered one")

    async def _receive(self, take: Callable[[bytes], Awaitable[None]]) -> None:
        link = await self._links.get(self._node)
        stream = await link.open(FileRequest(self._digest, self._name, self._at).message(), bulk=True)
        try:
            await stream.end()
            while True:
                with stalled():
                    message = await stream.receive()
                if message is None:
                    break
                piece = FilePiece.read_untrusted(message)
                if piece.at != self._at or self._at + len(piece.data) > self._size_bytes:
                    raise BadFrame(f"{self._name} came in pieces that do not fit")
                await take(piece.data)
                self._at += len(piece.data)
        finally:
            stream.cancel()
        if self._at != self._size_bytes:
            raise BadFrame(f"{self._name} came with {self._at} of {self._size_bytes} bytes")
