"""Files that are accepted only with their SHA-256, and kept under it. Raises InstallFailed."""

from __future__ import annotations

import hashlib
import http.client
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from io import BufferedIOBase
from pathlib import Path
from typing import IO, Final
from urllib.parse import urlsplit

from meshd.install.bootstrap import PROGRESS_S, InstallFailed, note

CONNECT_S: Final = 5.0
STALL_S: Final = 20.0
MAX_BYTES: Final = 1 << 30
PIECE: Final = 1 << 18
_SLOWEST: Final = 10_000  # bytes a second


class Unreachable(InstallFailed):
    """A server does not answer, so its other files need not be tried."""


class Incoming:
    """A file while it arrives."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self.digest, self.size = file, hashlib.sha256(), 0

    def write(self, data: bytes) -> None:
        self.size += len(data)
        if self.size > MAX_BYTES:
            raise InstallFailed(f"it is larger than {MAX_BYTES >> 20} MB")
        self.digest.update(data)
        self._file.write(data)


class Downloads:
    """The files in ``folder``, each named by its hash. A server that did not answer is not asked again."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._silent: set[str] = set()

    def find(self, sha256: str) -> Path | None:
        """Return a file that is here and intact."""
        try:
            with (self.folder / sha256).open("rb") as file:
                return self.folder / sha256 if hashlib.file_digest(file, "sha256").hexdigest() == sha256 else None
        except OSError:
            return None

    @contextmanager
    def receiving(self, sha256: str) -> Iterator[Incoming]:
        """Keep what is written, if it has the hash. Raises InstallFailed, OSError."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.folder, prefix=".") as scratch:
            part = Path(scratch, "part")
            with part.open("wb") as file:
                yield (incoming := Incoming(file))
            if (found := incoming.digest.hexdigest()) != sha256:
                raise InstallFailed(f"its SHA-256 is {found[:16]}…, not the expected {sha256[:16]}…")
            part.replace(self.folder / sha256)

    def fetch(self, place: str, sha256: str, *, proxy: bool = True) -> Path:
        """Return the file with this hash: the one that is here, else the one at ``place``, a URL or a path."""
        if found := self.find(sha256):
            return found
        if _host(place) in self._silent:
            raise Unreachable(f"{_host(place)} did not answer")
        try:
            with _opened(place, proxy=proxy) as source, self.receiving(sha256) as incoming:
                began = shown = time.monotonic()
                while data := source.read1(PIECE):
                    incoming.write(data)
                    if (now := time.monotonic()) - shown >= PROGRESS_S:
                        shown = now
                        note(f"  {now - began:.0f} s: {incoming.size >> 20} MB")
                    if incoming.size < (now - began - STALL_S) * _SLOWEST:
                        raise Unreachable(f"{_host(place)} sends too slowly")
        except Unreachable:
            self._silent.add(_host(place))
            raise
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise InstallFailed(f"{_host(place)}: {getattr(error, 'strerror', '') or error}") from None
        return self.folder / sha256


def _opened(place: str, *, proxy: bool) -> BufferedIOBase:
    """Open a path or URL. A thread does the waiting, because no timeout of a socket covers the look-up of a name."""
    if "://" not in place:
        return Path(place).expanduser().open("rb")
    opener = urllib.request.build_opener(*([] if proxy else [urllib.request.ProxyHandler({})]))
    response: Future[BufferedIOBase] = Future()

    def connect() -> None:
        try:
            response.set_result(opener.open(place, timeout=STALL_S))
        except (OSError, ValueError, http.client.HTTPException) as error:
            response.set_exception(error)

    threading.Thread(target=connect, daemon=True).start()
    try:
        return response.result(CONNECT_S)
    except urllib.error.HTTPError as error:
        error.close()
        raise InstallFailed(f"{_host(place)} answers HTTP {error.code}") from None
    except OSError as error:
        reason = str(getattr(error, "reason", error)) or f"nothing in {CONNECT_S:g} s"
        cure = "; install ca-certificates and check the date" if "CERTIFICATE" in reason else ""
        raise Unreachable(f"{_host(place)} does not answer ({reason}){cure}") from None


def _host(place: str) -> str:
    return ("://" in place and urlsplit(place).netloc.rpartition("@")[2]) or place
