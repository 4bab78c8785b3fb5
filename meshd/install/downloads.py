"""A cache of downloads that are verified by their SHA-256 and named after it.

Interrupted downloads are resumed. Failures raise InstallFailed.
"""

from __future__ import annotations

import hashlib
import http.client
import queue
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlsplit

from meshd.install.bootstrap import PROGRESS_S, InstallFailed, note, pinned_context, pip_settings, trusted_certificates
from meshd.staging import staging_folder

CONNECT_S: Final = 15.0  # Connecting times out after this long, as in pip. The timeout restarts after each redirect.
# A download attempt fails if no data arrives for this long.
STALL_S: Final = 30.0
# A download fails after this many consecutive attempts without progress, which covers a five-minute network outage.
ATTEMPTS: Final = 15
INITIAL_ATTEMPTS: Final = 3  # Until the first byte has arrived, a download fails after this many attempts.
PAUSE_S: Final = 1.0  # The first retry waits this long, and the delay doubles with each further attempt.
LONGEST_PAUSE_S: Final = 30.0
# A download that is larger than this is rejected.
MAX_BYTES: Final = 1 << 30
CHUNK_BYTES: Final = 1 << 18
_RETRYABLE_STATUSES: Final = (408, 425, 429, 500, 502, 503, 504)


class Unreachable(InstallFailed):
    """A server is unreachable, so other downloads from it can be skipped."""


class _Interrupted(InstallFailed):
    """A transient download failure. ``silent`` is true if the server did not respond at all."""

    def __init__(self, message: str, *, silent: bool = False) -> None:
        super().__init__(message)
        self.silent = silent


class _Damaged(InstallFailed):
    """A download is corrupt or too large, so the partial file must be discarded."""


class Incoming:
    """A file that is being downloaded, with its running hash and size. ``file`` may already hold the first bytes."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.digest = hashlib.sha256()
        file.seek(0)
        while data := file.read(CHUNK_BYTES):
            self.digest.update(data)
        self.size = file.tell()

    def write(self, data: bytes) -> None:
        self.size += len(data)
        if self.size > MAX_BYTES:
            raise _Damaged(f"it is larger than {MAX_BYTES >> 20} MB")
        self.digest.update(data)
        self._file.write(data)

    def restart(self) -> None:
        self._file.truncate(0)
        self.digest = hashlib.sha256()
        self.size = 0


class Downloads:
    """A download cache in ``folder``, keyed by SHA-256. A server that was unreachable is not tried again."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._silent: set[str] = set()

    def find(self, sha256: str) -> Path | None:
        """Return the cached file with this hash; None if it is missing or damaged."""
        try:
            with (self.folder / sha256).open("rb") as file:
                return self.folder / sha256 if hashlib.file_digest(file, "sha256").hexdigest() == sha256 else None
        except OSError:
            return None

    @contextmanager
    def receiving(self, sha256: str, *, resume: bool = False) -> Iterator[Incoming]:
        """Yield a file to download into, and move it into the cache afterwards if it has the hash ``sha256``.

        With ``resume``, the download continues from an earlier partial file, and a failure keeps the partial file for
        the next call. Raises InstallFailed, OSError.
        """
        self.folder.mkdir(parents=True, exist_ok=True)
        with staging_folder(self.folder) as scratch:
            part = scratch / "part"  # No other process writes to the staging folder.
            if resume:
                with suppress(FileNotFoundError):
                    self._left_over(sha256).replace(part)
            try:
                with part.open("a+b") as file:
                    incoming = Incoming(file)
                    yield incoming
            except _Damaged:
                raise
            except (InstallFailed, KeyboardInterrupt):
                if resume and part.stat().st_size:
                    part.replace(self._left_over(sha256))
                raise
            if (found := incoming.digest.hexdigest()) != sha256:
                raise _Damaged(f"its SHA-256 is {found[:16]}…, not the expected {sha256[:16]}…")
            part.replace(self.folder / sha256)

    def fetch(self, place: str, sha256: str, *, proxy: bool = True, pin: str | None = None) -> Path:
        """Return the cached file with this hash, first fetching it from ``place`` (a URL or a path) if need be.

        With a ``pin``, the server must show the invite certificate with that hash, instead of one that a trusted CA signed.
        """
        if found := self.find(sha256):
            return found
        if _host(place) in self._silent:
            raise Unreachable(f"{_host(place)} did not answer")
        is_url = "://" in place
        resumes = is_url and self._left_over(sha256).is_file()
        try:
            with self.receiving(sha256, resume=is_url) as incoming:
                if is_url:
                    _Transfer(place, incoming, proxy=proxy, pin=pin).run()
                else:
                    _copy(Path(place).expanduser(), incoming)
        except Unreachable:
            self._silent.add(_host(place))
            raise
        except _Damaged:
            if not resumes:
                raise
            # The resumed part may have been corrupt, so download the whole file again.
            return self.fetch(place, sha256, proxy=proxy, pin=pin)
        except (OSError, ValueError) as error:
            where = getattr(error, "filename", None) or self.folder
            raise InstallFailed(f"{where if isinstance(error, OSError) else place}: {_reason(error)}") from None
        return self.folder / sha256

    def _left_over(self, sha256: str) -> Path:
        return self.folder / f"{sha256}.part"


def read(url: str, most_bytes: int) -> bytes:
    """Download up to ``most_bytes`` of a small document, authenticated only by the server's TLS certificate."""
    try:
        with _respond(urllib.request.Request(url), proxy=True) as response:  # noqa: S310 - Callers pass a fixed URL.
            return response.read(most_bytes)
    except urllib.error.HTTPError as error:
        error.close()
        raise InstallFailed(f"{_host(url)} answers HTTP {error.code}") from None
    except (OSError, http.client.HTTPException) as error:
        raise InstallFailed(f"{_host(url)} does not answer ({_reason(getattr(error, 'reason', error))})") from None


def _copy(path: Path, incoming: Incoming) -> None:
    with path.open("rb") as file:
        while data := file.read(CHUNK_BYTES):
            incoming.write(data)


class _Transfer:
    """A download from a URL that resumes after interruptions for as long as it makes progress."""

    def __init__(self, url: str, incoming: Incoming, *, proxy: bool, pin: str | None) -> None:
        self._url = url
        self._host = _host(url)
        self._incoming = incoming
        self._proxy = proxy
        self._pin = pin
        self._began = self._shown = time.monotonic()

    def run(self) -> None:
        furthest = first = self._incoming.size
        failures = 0
        while True:
            try:
                return self._attempt()
            except _Interrupted as error:
                failures = 1 if self._incoming.size > furthest else failures + 1
                furthest = max(furthest, self._incoming.size)
                if failures >= (ATTEMPTS if furthest > first else INITIAL_ATTEMPTS):
                    later = "; the next attempt resumes the download" if self._incoming.size else ""
                    raise (Unreachable if error.silent else InstallFailed)(f"{error}{later}") from None
                if failures == 1:
                    note(f"  {error}; trying again")
                time.sleep(min(PAUSE_S * 2 ** (failures - 1), LONGEST_PAUSE_S))

    def _attempt(self) -> None:
        incoming = self._incoming
        with self._open() as response:
            if response.status != HTTPStatus.PARTIAL_CONTENT:
                incoming.restart()
            while data := self._read(response):
                incoming.write(data)
                if (now := time.monotonic()) - self._shown >= PROGRESS_S:
                    self._shown = now
                    note(f"  {now - self._began:.0f} s: {incoming.size >> 20} MB")

    def _read(self, response: http.client.HTTPResponse) -> bytes:
        try:
            data = response.read1(CHUNK_BYTES)
            if not data and getattr(response, "length", None):
                raise ConnectionError("the connection was closed")
        except (OSError, http.client.HTTPException) as error:
            size_mb = self._incoming.size >> 20
            raise _Interrupted(f"the download from {self._host} broke after {size_mb} MB ({_reason(error)})") from None
        return data

    def _open(self) -> http.client.HTTPResponse:
        rest = {"Range": f"bytes={self._incoming.size}-"} if self._incoming.size else {}
        try:
            request = urllib.request.Request(self._url, headers=rest)  # noqa: S310 - The download is verified by its hash.
            return _respond(request, proxy=self._proxy, pin=self._pin)
        except urllib.error.HTTPError as error:
            error.close()
            if rest and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                self._incoming.restart()
                return self._open()
            failure = _Interrupted if error.code in _RETRYABLE_STATUSES else InstallFailed
            raise failure(f"{self._host} answers HTTP {error.code}") from None
        except (OSError, http.client.HTTPException) as error:
            cause = getattr(error, "reason", error) if isinstance(error, urllib.error.URLError) else error
            if isinstance(cause, ssl.SSLCertVerificationError):
                raise Unreachable(
                    f"the certificate of {self._host} is not trusted ({cause.verify_message}): check this device's date, "
                    "and name the certificate of a proxy in PIP_CERT"
                ) from None
            raise _Interrupted(f"{self._host} does not answer ({_reason(cause)})", silent=True) from None


class _Https(urllib.request.HTTPSHandler):
    """An HTTPS handler that trusts the same certificates as pip, or only the one with the hash ``pin``.

    The certificates are loaded only for HTTPS requests, because that takes a second on a single-board computer.
    """

    def __init__(self, settings: Mapping[str, str], pin: str | None) -> None:
        urllib.request.AbstractHTTPHandler.__init__(self)
        self._settings = settings
        self._pin = pin

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        try:
            context = pinned_context(self._pin) if self._pin else trusted_certificates(self._settings)
        except OSError as error:
            raise InstallFailed(f"the certificates that pip is set to use cannot be read: {_reason(error)}") from None
        return self.do_open(http.client.HTTPSConnection, req, context=context)


def _respond(request: urllib.request.Request, *, proxy: bool, pin: str | None = None) -> http.client.HTTPResponse:
    """Send a request and return the response. It runs in a thread, because socket timeouts do not cover DNS."""
    events: queue.SimpleQueue[http.client.HTTPResponse | Exception | None] = queue.SimpleQueue()

    class Redirects(urllib.request.HTTPRedirectHandler):
        def redirect_request(self, *arguments: Any, **named: Any) -> urllib.request.Request | None:
            events.put(None)  # A redirect restarts the connection timeout.
            return super().redirect_request(*arguments, **named)

    settings = pip_settings(Path(sys.executable))
    handlers: list[urllib.request.BaseHandler] = [Redirects(), _Https(settings, pin)]
    if not proxy:
        handlers.append(urllib.request.ProxyHandler({}))
    elif "proxy" in settings:
        handlers.append(urllib.request.ProxyHandler(dict.fromkeys(("http", "https"), settings["proxy"])))

    def connect() -> None:
        try:
            events.put(urllib.request.build_opener(*handlers).open(request, timeout=STALL_S))
        except (OSError, ValueError, http.client.HTTPException, InstallFailed) as error:
            events.put(error)

    threading.Thread(target=connect, daemon=True).start()
    event = None
    while event is None:
        try:
            event = events.get(timeout=CONNECT_S)
        except queue.Empty:
            raise TimeoutError(f"nothing in {CONNECT_S:g} s") from None
    if isinstance(event, Exception):
        raise event
    return event


def _reason(error: object) -> str:
    return str(getattr(error, "strerror", "") or error) or type(error).__name__


def _host(place: str) -> str:
    return ("://" in place and urlsplit(place).netloc.rpartition("@")[2]) or place
