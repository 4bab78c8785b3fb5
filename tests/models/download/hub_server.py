"""The hub on loopback: its real protocol, without the network."""

from __future__ import annotations

import contextlib
import hashlib
import http.server
import json
import threading
import time
from collections.abc import Callable, Iterator
from email.utils import formatdate
from pathlib import Path

from meshd.models.files import file_sha256

COMMIT = "0123456789abcdef0123456789abcdef01234567"
LARGE_BYTES = 16 << 20  # a larger file is hashed once, and sent in pieces of this size
PACED_BYTES = 1 << 20


class Hub(http.server.ThreadingHTTPServer):
    """``org/name`` from a folder; ``cut`` ends each answer's body after that many bytes."""

    daemon_threads = True

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder = folder
        self.others: dict[str, Path] = {}  # further repositories, by their whole names
        self.cut: int | None = None
        self.damage = False
        self.rot = ""  # a file whose last bytes come wrong
        self.flips: list[tuple[str, int]] = []  # a file and a byte of it, which comes wrong the next time
        self.git_etags = False  # small files have git's hash, as on the real hub
        self.ranges = True
        self.reasons = True
        self.storage = False
        self.storage_port = 0  # 0: this server is also the storage host
        self.version_header = "hash"  # a plain web server sends an opaque "etag", only a "date", or "none"
        self.intercept: Callable[[_Handler], int | None] = lambda _: None  # it may return a status to answer with
        self.refuses = 0  # with this status, instead of any answer
        self.revisions = {"main": COMMIT}
        self.busy: list[tuple[str, str]] = []  # a header for each "too many requests" that weights get next
        self.tokens: list[tuple[str, str | None]] = []
        self.asked: list[tuple[str, str, str | None]] = []
        self.sent_bytes = 0  # of files
        self.bytes_per_s = 0  # of all connections together; 0: no limit
        self._free_at = 0.0
        self.counting = threading.Lock()
        self._large_etags: dict[tuple[Path, int], str] = {}

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"

    @contextlib.contextmanager
    def running(self) -> Iterator[Hub]:
        thread = threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield self
        finally:
            self.shutdown()
            thread.join()
            self.server_close()

    def folder_of(self, repository: list[str]) -> Path | None:
        return {"org/name": self.folder, **self.others}.get("/".join(repository))

    def etag_of(self, path: Path) -> str:
        if self.git_etags and not path_is_weights(path.name):
            return git_hash(path.read_bytes())
        key = path, path.stat().st_mtime_ns
        if key not in self._large_etags or path.stat().st_size <= LARGE_BYTES:
            self._large_etags[key] = file_sha256(path)
        return self._large_etags[key]

    def pace(self, size_bytes: int) -> None:
        """Wait until a line of ``bytes_per_s`` has carried so many more bytes. It saves up for no burst."""
        with self.counting:
            self._free_at = until = max(self._free_at, time.monotonic()) + size_bytes / self.bytes_per_s
        time.sleep(max(0.0, until - time.monotonic()))

    def fetched(self, name: str) -> list[str | None]:
        """The Range headers with which ``name`` was asked for."""
        return [ranges for method, path, ranges in self.asked if method == "GET" and path.endswith("/" + name)]


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Hub
    protocol_version = "HTTP/1.1"

    def log_message(self, *_: object) -> None:
        pass

    def do_HEAD(self) -> None:
        self._answer(body=False)

    def do_GET(self) -> None:
        self._answer(body=True)

    def _answer(self, *, body: bool) -> None:
        ranges = self.headers.get("Range")
        self.server.asked.append((self.command, self.path, ranges))
        if not self.server.ranges:
            ranges = None
        if status := self.server.intercept(self) or self.server.refuses:
            self.send_response(status)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        parts = self.path.split("?")[0].split("/")
        is_listing = parts[1:3] == ["api", "models"] and parts[5:6] in (["tree"], ["revision"])
        if is_listing and (folder := self.server.folder_of(parts[3:5])):
            self._list(folder)
            return
        if self.command == "GET" and path_is_weights(self.path) and self.server.busy:
            self.send_response(429)
            self.send_header(*self.server.busy.pop(0))
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        commits = self.server.revisions
        folder = self.server.folder_of(parts[1:3])
        commit = commits.get(parts[4], parts[4]) if folder and parts[3:4] == ["resolve"] else ""
        known = parts[1] == "storage" or commit in commits.values()
        path = (folder or self.server.folder) / "/".join(parts[2 if parts[1] == "storage" else 5 :])
        if not known or not path.is_file():
            self.send_response(404)
            if not known or self.server.reasons:
                reason = "EntryNotFound" if known else "RevisionNotFound" if commit else "RepoNotFound"
                self.send_header("X-Error-Code", reason)
            self.send_header("Content-Length", "0")
            self.end_headers()
            return
        size = path.stat().st_size
        self.server.tokens.append((parts[1], self.headers.get("Authorization")))
        if self.server.storage and parts[1] == "org" and path_is_weights(path.name):
            self._redirect(path)
            return
        start, _, last = (ranges or "bytes=0-").removeprefix("bytes=").partition("-")
        start, end = int(start), int(last or size - 1) + 1
        self.send_response(206 if ranges else 200)
        self._send_version(path, commit)
        if ranges:
            self.send_header("Content-Range", f"bytes {start}-{end - 1}/{size}")
        self.send_header("Content-Length", str(end - start))
        self.end_headers()
        if body:
            self._send(path, start, end)

    def _send_version(self, path: Path, commit: str) -> None:
        match self.server.version_header:
            case "hash":
                self.send_header("X-Repo-Commit", commit)
                self.send_header("ETag", f'"{self.server.etag_of(path)}"')
            case "etag":
                self.send_header("ETag", f'W/"{self.server.etag_of(path)[:12]}"')
            case "date":
                self.send_header("Last-Modified", formatdate(path.stat().st_mtime, usegmt=True))

    def _send(self, path: Path, start: int, end: int) -> None:
        until = end if self.server.cut is None else min(end, start + self.server.cut)
        self.close_connection |= until < end
        rotten = path.stat().st_size - 2 if path.name == self.server.rot else end
        with path.open("rb") as file:
            file.seek(start)
            step = PACED_BYTES if self.server.bytes_per_s else LARGE_BYTES
            for at in range(start, until, step):
                piece = file.read(min(step, until - at))
                if self.server.bytes_per_s:
                    self.server.pace(len(piece))
                piece = piece[: max(rotten - at, 0)].ljust(len(piece), b"\0")
                piece = self._flipped(piece, path.name, at)
                if self.server.damage and path_is_weights(path.name) and at + len(piece) == end:
                    piece = flipped(piece, -1)
                with self.server.counting:
                    self.server.sent_bytes += len(piece)
                self.wfile.write(piece)

    def _flipped(self, part: bytes, name: str, start: int) -> bytes:
        for file, at in self.server.flips:
            if file == name and 0 <= at - start < len(part):
                self.server.flips.remove((file, at))
                return flipped(part, at - start)
        return part

    def _list(self, folder: Path) -> None:
        """All files of the repository, in both forms in which the hub lists them."""
        names = sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())
        commit = self.server.revisions.get(self.path.split("/")[-1], COMMIT)
        document: object = {"id": "org/name", "sha": commit, "siblings": [{"rfilename": name} for name in names]}
        if "/tree/" in self.path:
            document = [{"type": "file", "path": name, "size": 1, "oid": "0"} for name in names]
        data = json.dumps(document).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _redirect(self, path: Path) -> None:
        """As the hub does for large files: facts in headers, the bytes on another host."""
        self.send_response(302)
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("X-Linked-ETag", f'"{self.server.etag_of(path)}"')
        self.send_header("X-Linked-Size", str(path.stat().st_size))
        self.send_header("X-Xet-Hash", "e" * 64)
        self.send_header("X-Xet-Refresh-Route", f"{self.server.endpoint}/api/xet-read-token")
        port = self.server.storage_port or self.server.server_address[1]
        self.send_header("Location", f"http://localhost:{port}/storage/{path.name}")
        self.send_header("Content-Length", "0")
        self.end_headers()


def flipped(data: bytes, at: int) -> bytes:
    changed = bytearray(data)
    changed[at] ^= 1
    return bytes(changed)


def git_hash(data: bytes) -> str:
    return hashlib.sha1(b"blob %d\0" % len(data) + data, usedforsecurity=False).hexdigest()


def path_is_weights(path: str) -> bool:
    return path.split("?", maxsplit=1)[0].endswith((".safetensors", ".gguf"))
