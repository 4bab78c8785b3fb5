"""Resumable downloads from the Hugging Face Hub or a mirror.

This module fetches safetensors, JSON and tokenizer files, never pickles or code. It uses ``huggingface_hub``, imported
lazily, for the protocol, but not that package's downloader, which discards partial files on exit. Here partial files
are kept, keyed by ETag, and the next call requests the remaining bytes. The first response pins the commit, so a
concurrent push cannot mix two models. A mirror may have no commits or hashes, so each response is also compared with
the version of the file that the download began with.

Functions raise ModelNotFound, ModelRefused, StoreFull, or LocalError if the Hub cannot be reached.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from typing import Any, Final, TypeVar

from meshd.errors import LocalError, ModelNotFound, ModelRefused
from meshd.models.catalog import CATALOG
from meshd.models.download.huggingface.hub_choice import HEAD_BYTES, choose_gguf, gguf_models, is_gguf_model
from meshd.models.download.huggingface.hub_client import HubClient, warn_once
from meshd.models.download.huggingface.hub_errors import (
    TRANSIENT_STATUSES,
    error_line,
    is_connect_error,
    is_transient,
    retry_after_s,
    status_of,
    storage_host,
)
from meshd.models.download.huggingface.hub_ranges import gathered, in_parallel, is_large
from meshd.models.download.huggingface.proxies import configure_proxies, connection_hint
from meshd.models.download.huggingface.slow_connections import SlowConnection, ThroughputMonitor
from meshd.models.download.huggingface.validators import FileValidator, stated_size
from meshd.models.download.other_stores import cached_file
from meshd.models.download.source_hashes import Excerpt, FileCheck, is_hash
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import (
    INDEX_FILE,
    JSON_CAP_BYTES,
    SINGLE_FILE,
    parse_index_untrusted,
    parse_json_untrusted,
    unindexed_files,
)
from meshd.models.formats.manifest import TOKENIZER_FILES
from meshd.models.formats.spec import refuse_unsafe
from meshd.models.gguf.chunks import chunked_files, join_advice, joined_name
from meshd.models.gguf.reader import gguf_name
from meshd.models.names import nearest_model
from meshd.models.storage.own_files import make_download_folder, note_fetched
from meshd.models.tokenizer.tokenizer_json import SENTENCEPIECE_FILE, TOKENIZER_FILE

# These are a model's config and tokenizer files, as opposed to its weights.
SMALL_FILES: Final = ("config.json", "generation_config.json", *TOKENIZER_FILES)

# A download fails after this many consecutive attempts without progress, which is enough to outlast a ten-minute
# network outage.
ATTEMPTS = 25
MAX_ATTEMPTS_ON_PERSISTENT_ERROR: Final = (
    5  # This lower limit on attempts applies to errors that are unlikely to go away.
)
PAUSE_S = 1.0  # This is the delay before the first retry. It doubles with each attempt, up to `LONGEST_PAUSE_S`.
LONGEST_PAUSE_S: Final = 30.0
TIMEOUT_S = 20.0  # A request times out after this long without receiving a byte.
MAX_RATE_LIMIT_WAITS: Final = 20  # A download gives up after this many consecutive rate-limit responses.
# A download fails if a rate limit asks it to wait longer than this. The Hub counts requests in five-minute windows.
LONGEST_WAIT_S: Final = 900.0
# Requests are limited to this size, because the Hub's storage may refuse to send a very large file in one response.
RANGE_BYTES = 2 << 30
_BLOCKED_HOST_HINT: Final = "allow that host in your firewall, proxy or DNS filter, or name a mirror in HF_ENDPOINT"
# Local files are read in chunks of this size.
_READ_BYTES: Final = 4 << 20

T = TypeVar("T")


def default_endpoint() -> str:
    """Return the Hub URL from ``HF_ENDPOINT``, or the public Hub by default."""
    return os.environ.get("HF_ENDPOINT", "").rstrip("/") or "https://huggingface.co"


class DamagedDownload(LocalError):
    """The downloaded bytes do not match the Hub's metadata, because they were corrupted or the file changed."""


class RangesUnsupported(LocalError):
    """The server ignores range requests."""


@dataclass(frozen=True, slots=True)
class RemoteFile:
    """The Hub's metadata for one file in a repository."""

    name: str
    url: str
    etag: str
    size_bytes: int
    validator: FileValidator | None  # This is None if the server gives no way to tell file versions apart.


class HubRepository:
    """A Hugging Face repository pinned to one commit, whose files are downloaded into ``partial``.

    ``revision`` is a branch, tag or commit, and ``warn`` is called to report delays. Metadata requests are retried only
    if ``patient`` is true. ``optional`` means that the caller can do without the Hub, so a Hub that is down from the
    start is retried only briefly.
    """

    def __init__(
        self,
        repository: str,
        partial: Path,
        endpoint: str | None = None,
        revision: str = "",
        warn: Callable[[str], None] = lambda _: None,
        *,
        patient: bool = True,
        optional: bool = False,
    ) -> None:
        self.repository = repository
        self.partial = partial
        self.endpoint = endpoint or default_endpoint()
        self.commit = revision or "main"  # The first response replaces this with the commit id.
        self._warn = warn
        self._patient = patient
        self._optional = optional
        self._client = HubClient(self.endpoint, warn)
        self._throughput = ThroughputMonitor()
        self._described: dict[str, RemoteFile | None] = {}
        self._names: list[str] | None = None
        self._reached = False
        # These hosts have responded successfully. The empty string stands for the Hub itself (see `storage_host`).
        self._working_hosts: set[str] = set()
        self._warned_of_one_connection = False
        self._cached: dict[RemoteFile, Path | None] = {}
        # Byte ranges that were downloaded separately are recorded here, to be checked when their whole file is hashed.
        self.excerpts: dict[RemoteFile, list[Excerpt]] = {}
        # These files were only read in part, with range requests, so their hashes are unchecked until `prove` is
        # called.
        self.unproven: set[RemoteFile] = set()

    @property
    def etags(self) -> dict[str, str]:
        """The ETag of each file requested so far, or "" for a file that does not exist."""
        return {name: remote.etag if remote else "" for name, remote in self._described.items()}

    def find_commit(self) -> str:
        """Return the commit that the revision currently points to."""
        if self.describe("config.json") is None:
            self.names()
        return self.commit

    def gguf_models(self) -> dict[str, tuple[str, ...]]:
        """Return the file names of each GGUF model in the repository, keyed by its tag, such as ``Q4_K_M``."""
        return gguf_models(self.names())

    def choose_gguf(self, wanted: str) -> str:
        """Return the tag, such as ``Q4_K_M``, of the GGUF that best matches the quantisation or file name ``wanted``."""

        def head_of(name: str) -> bytes:
            remote = self.require(name)
            return b"".join(self.stream(remote, 0, min(HEAD_BYTES, remote.size_bytes)))

        try:
            return choose_gguf(self.gguf_models(), joined_name(wanted), self.repository, head_of)
        except ModelNotFound:
            self._refuse_chunks(joined_name(wanted))
            raise

    def _refuse_chunks(self, wanted: str) -> None:
        """Raise ModelRefused if the requested GGUF exists only as raw chunks that must be concatenated."""
        chunks = chunked_files(self.names())
        models = gguf_models(chunks)
        with contextlib.suppress(ModelNotFound):
            whole = models[choose_gguf(models, wanted, self.repository)][0]
            advice = join_advice([PurePosixPath(name).name for name in chunks[whole]])
            raise ModelRefused(f"{self.repository} has {whole} only in raw parts: download them; {advice}") from None

    def has_checkpoint(self) -> bool:
        """Return True unless the repository has the model only as GGUF files."""
        if self.describe("config.json") is not None:
            named = any(map(self.describe, (SINGLE_FILE, INDEX_FILE)))
            if named or any(name.endswith(".safetensors") for name in self.names()):
                return True
        return not self.gguf_models() and not chunked_files(self.names())

    def fetch_small(self) -> list[Path]:
        """Fetch config, tokenizer and index, so that a model can be refused before gigabytes are downloaded."""
        config = self.describe("config.json")
        if config is None:
            raise ModelRefused(missing_config_message(self.names(), self.repository, f"'meshd pull {self.repository}'"))
        paths = [self._fetch(config, None)]
        refuse_unsafe(parse_json_untrusted(_read(paths[0]), "config.json"))
        found = [self.describe(name) for name in SMALL_FILES[1:]]
        if TOKENIZER_FILE not in [remote.name for remote in found if remote is not None]:
            found.append(self.describe(SENTENCEPIECE_FILE))
        if self.describe(SINGLE_FILE) is None:
            found.append(self.describe(INDEX_FILE))
        return [*paths, *(self._fetch(remote, None) for remote in found if remote is not None)]

    def reopen(self, remote: RemoteFile) -> Path:
        """Give a downloaded file its ``.part`` suffix again, so that it can be truncated and its download resumed."""
        return self._whole(remote).replace(self._part(remote))

    def weights(self) -> list[RemoteFile]:
        """Return the checkpoint's weight files: ``model.safetensors``, the files in the index, or `unindexed_files`."""
        single = self.describe(SINGLE_FILE)
        if single is not None:
            return [single]
        index = self.describe(INDEX_FILE)
        if index is None:
            return [self.require(name) for name in unindexed_files(self.names(), self.repository)]
        names = sorted(set(parse_index_untrusted(_read(self._fetch(index, None)), INDEX_FILE).values()))
        if not any(map(self.describe, names)):  # The index is stale, since none of its files exist.
            with contextlib.suppress(ModelRefused):
                names = unindexed_files(self.names(), self.repository)
        for name in names:
            if self.describe(name) is None:
                raise ModelRefused(f"{self.repository}: {INDEX_FILE} names {name}, which is not in the repository")
        return [self.require(name) for name in names]

    def lacking_bytes(self, files: Iterable[RemoteFile]) -> int:
        """Return how many bytes of ``files`` remain to be downloaded."""
        return sum(remote.size_bytes - self._held_bytes(remote) for remote in files)

    def fetch(self, weights: Sequence[RemoteFile], progress: Progress | None) -> list[Path]:
        """Download whole files, in order."""
        total = sum(remote.size_bytes for remote in weights)
        done, paths = 0, []
        for remote in weights:
            report = None if progress is None else _FileProgress(progress, done, total)
            paths.append(self._fetch(remote, report))
            done += remote.size_bytes
        return paths

    def fetch_ranges(self, ranges: Mapping[Path, tuple[RemoteFile, int, int]], progress: Progress) -> None:
        """Download bytes ``[start, end)`` of remote files into the given paths, resuming an interrupted call.

        The Hub publishes no hashes for byte ranges, so the data is verified only if the whole file is downloaded later.
        """
        total = sum(end - start for _, start, end in ranges.values())
        done = 0
        parts = {}
        for number, (target, (remote, start, end)) in enumerate(ranges.items()):
            name = f"{number}-{start}-{end}-{PurePosixPath(remote.name).name}"
            note_fetched(self.partial / _key(remote), name)
            parts[target] = self.partial / _key(remote) / f"{name}.part"
            self._append(parts[target], remote, start, end, _FileProgress(progress, done, total))
            done += end - start
        for target, (remote, start, end) in ranges.items():
            shutil.move(parts[target], target)
            excerpt = Excerpt(start, start)
            for piece in _read_range(target, 0, end - start):
                excerpt.extend(piece)
            self.excerpts.setdefault(remote, []).append(excerpt)
        self.require_unchanged({remote.name for remote, _, _ in ranges.values()})

    def names(self) -> list[str]:
        """Return the names of all files in the repository, or an empty list if a mirror does not list them."""
        import huggingface_hub  # noqa: PLC0415 - too large for the daemon

        def request(headers: dict[str, str]) -> Any:
            api = huggingface_hub.HfApi(self.endpoint, token=False, headers=headers)
            return api.model_info(self.repository, revision=self.commit, timeout=TIMEOUT_S)

        if self._names is None:
            about = None
            with contextlib.suppress(ModelRefused):
                about = self._ask(self.repository, request)
            self.commit = (about and about.sha) or self.commit
            self._names = [file.rfilename for file in (about and about.siblings) or ()]
        return self._names

    def require(self, name: str) -> RemoteFile:
        """Return a file's metadata. Raises ModelRefused if it does not exist."""
        remote = self.describe(name)
        if remote is None:
            raise ModelRefused(f"{self.repository} has no file {name}")
        return remote

    def describe(self, name: str) -> RemoteFile | None:
        """Return a file's metadata from the Hub, or None if the file does not exist."""
        if name not in self._described:
            self._described[name] = self._describe(name)
        return self._described[name]

    def require_unchanged(self, names: Iterable[str]) -> None:
        """Raise DamagedDownload if one of these files is no longer the version that `describe` returned."""
        for before in filter(None, map(self.describe, names)):
            now = self._describe(before.name)
            if now is None or (now.validator, now.size_bytes) != (before.validator, before.size_bytes):
                raise self._changed(before)

    def _changed(self, remote: RemoteFile) -> DamagedDownload:
        return DamagedDownload(
            f"{self.repository}/{remote.name} changed on {self.endpoint} during the download; pull again"
        )

    def _url(self, name: str) -> str:
        import huggingface_hub  # noqa: PLC0415 - too large for the daemon

        return str(huggingface_hub.hf_hub_url(self.repository, name, revision=self.commit, endpoint=self.endpoint))

    def _describe(self, name: str) -> RemoteFile | None:
        from huggingface_hub import get_hf_file_metadata  # noqa: PLC0415 - too large for the daemon

        url = self._url(name)
        about = self._ask(
            f"{self.repository}/{name}",
            lambda headers: get_hf_file_metadata(
                url, token=False, timeout=TIMEOUT_S, headers=headers, endpoint=self.endpoint
            ),
        )
        if about is None:
            return None
        if about.size is None:
            raise LocalError(f"{self.endpoint} does not report the size of {self.repository}/{name}")
        self.commit = about.commit_hash or self.commit
        validator = self._validator(name, about)
        etag = about.etag or f"{validator.value if validator else self.commit} {name}"
        return RemoteFile(name, self._url(name), etag, about.size, validator)

    def _validator(self, name: str, about: Any) -> FileValidator | None:
        """Return the best version identifier that the server offers for a file.

        ``about`` is the metadata from ``huggingface_hub``. It omits Last-Modified, which takes a separate request.
        """
        from huggingface_hub import utils  # noqa: PLC0415 - too large for the daemon

        def last_modified(headers: dict[str, str]) -> str:
            response = utils.get_session().head(self._url(name), headers=headers, timeout=TIMEOUT_S)
            utils.hf_raise_for_status(response)
            return str(response.headers.get("Last-Modified", ""))

        if about.etag:
            return FileValidator.of_etag(about.etag)
        if about.commit_hash:
            return FileValidator(about.commit_hash, ("X-Repo-Commit",))
        date = self._ask(f"{self.repository}/{name}", last_modified)
        return FileValidator(date, ("Last-Modified",)) if date else None

    def _ask(self, what: str, request: Callable[[dict[str, str]], T]) -> T | None:
        """Send a request, and convert ``huggingface_hub`` errors to meshd errors. Returns None if ``what`` does not exist."""
        from huggingface_hub import errors  # noqa: PLC0415 - too large for the daemon

        configure_proxies(self.endpoint)
        try:
            return self._with_retries(request) if self._patient else self._client.send(request)
        except errors.GatedRepoError as error:
            raise ModelRefused(
                f"{self.repository} is gated: accept its terms on {self.endpoint}, then set HF_TOKEN{self._client.token_hint}"
            ) from error
        except errors.RepositoryNotFoundError as error:
            raise ModelNotFound(
                f"{self.endpoint} has no model {self.repository!r} (or it is private: set HF_TOKEN){self._client.token_hint}"
                f"{nearest_model(self.repository, (row.repository for row in CATALOG if row.repository != self.repository))}"
            ) from error
        except errors.RevisionNotFoundError as error:
            raise ModelNotFound(f"{self.repository} has no revision {self.commit!r}: @main is the newest") from error
        except errors.EntryNotFoundError:
            return None
        except errors.HfHubHTTPError as error:
            status = error.response.status_code if error.response is not None else 0
            if status == 404:  # Some mirrors send a plain 404 without a reason.
                return None
            kind = ModelRefused if 400 <= status < 500 and status not in TRANSIENT_STATUSES else LocalError
            raise kind(f"{self.endpoint} refuses {what}: {self._cause(error)}{self._client.token_hint}") from error
        except LocalError:
            raise
        except Exception as error:  # `huggingface_hub` propagates the errors of whichever HTTP client it uses.
            raise LocalError(
                f"{self.endpoint} cannot be reached for {self.repository}: {self._cause(error)}; "
                f"{connection_hint(self.endpoint, error)}"
            ) from error

    def _with_retries(self, request: Callable[[dict[str, str]], T]) -> T:
        """Send a request, and retry it after transient errors.

        If no connection to the Hub has ever succeeded, the device is assumed to be offline and the request is not
        retried.
        """
        failures = 0
        while True:
            try:
                answer = self._client.send(request)
            except Exception as error:  # The error types depend on the HTTP client that `huggingface_hub` uses.
                self._reached |= not is_connect_error(error)
                failures += 1
                if not (self._reached and is_transient(error) and self._pause(failures, error)):
                    raise
            else:
                self._reached = True
                self._working_hosts.add("")
                return answer

    def _pause(self, failures: int, error: Exception) -> bool:
        """Back off before the next retry, at least as long as a rate limit asks. Returns False if no retry is left."""
        is_rate_limit = status_of(error) == HTTPStatus.TOO_MANY_REQUESTS
        asked_s = retry_after_s(error, time.time()) if is_rate_limit else None
        if failures >= (self._attempts_for(error) if asked_s is None else MAX_RATE_LIMIT_WAITS):
            return False
        pause_s = max(min(PAUSE_S * 2 ** (failures - 1), LONGEST_PAUSE_S), asked_s or 0.0)
        if pause_s > LONGEST_WAIT_S:
            raise LocalError(
                f"{self.endpoint} takes no more requests for {pause_s / 60:.0f} minutes: pull again after that"
            ) from error
        if asked_s is not None:
            self._warn(f"{self.endpoint} asks to wait {pause_s:.0f} s: too many requests")
        elif failures % MAX_ATTEMPTS_ON_PERSISTENT_ERROR == 1:
            host = storage_host(error, self.endpoint)
            server = f"the storage host {host}" if host else "the model hub"
            self._warn(f"{server} does not answer ({error_line(error, from_hub=not host)}); trying again")
        time.sleep(pause_s)
        return True

    def _attempts_for(self, error: Exception) -> int:
        """Return how many consecutive attempts to allow after this error.

        A host that has never responded gets fewer attempts, because it is probably blocked.
        """
        has_worked = storage_host(error, self.endpoint) in self._working_hosts
        is_overloaded = status_of(error) in TRANSIENT_STATUSES
        is_worth_waiting = (has_worked and is_transient(error)) or (is_overloaded and not self._optional)
        return ATTEMPTS if is_worth_waiting else min(ATTEMPTS, MAX_ATTEMPTS_ON_PERSISTENT_ERROR)

    def _cause(self, error: Exception) -> str:
        """Describe a failed request. The text names the storage host (CDN) if the request failed after a redirect to it."""
        host = storage_host(error, self.endpoint)
        if not host:
            return error_line(error)
        seems_blocked = host not in self._working_hosts and status_of(error) not in TRANSIENT_STATUSES
        advice = f"; {_BLOCKED_HOST_HINT}" if seems_blocked else ""
        return f"at the storage host {host}: {error_line(error, from_hub=False)}{advice}"

    def _held_bytes(self, remote: RemoteFile) -> int:
        for path in (self._whole(remote), self._part(remote)):
            if path.is_file():
                return min(path.stat().st_size, remote.size_bytes)
        return 0

    def _whole(self, remote: RemoteFile) -> Path:
        return self.partial / _key(remote) / remote.name

    def _part(self, remote: RemoteFile) -> Path:
        return self.partial / _key(remote) / f"{remote.name}.part"

    def _fetch(self, remote: RemoteFile, report: _FileProgress | None) -> Path:
        """Download and verify a file, resuming a partial one."""
        whole, part = self._whole(remote), self._part(remote)
        note_fetched(self.partial / _key(remote), remote.name)
        if whole.is_file():  # A file left by an earlier pull is verified again.
            whole.replace(part)
        make_download_folder(whole.parent)
        self._append(part, remote, 0, remote.size_bytes, report)
        check = self.check_of(remote)
        check.read(part)
        try:
            self.require_intact(remote, check)
        except DamagedDownload:
            part.unlink()
            raise
        part.replace(whole)
        return whole

    def _append(self, part: Path, remote: RemoteFile, start: int, end: int, report: _FileProgress | None) -> None:
        """Resume downloading bytes ``[start, end)`` of a remote file into the partial file ``part``."""
        if part.is_file() and part.stat().st_size > end - start:
            part.unlink()
        with part.open("ab") as file:
            for piece in self._pieces(remote, start + file.tell(), end):
                file.write(piece)
                # Flushing each chunk ensures that an interrupted download keeps the data that it has received.
                file.flush()
                if report is not None:
                    report.at(file.tell())

    def check_of(self, remote: RemoteFile) -> FileCheck:
        """Return a hash checker for a whole remote file, which also verifies the byte ranges read from it earlier."""
        return FileCheck(remote.etag, remote.size_bytes, self.excerpts.get(remote, ()))

    def require_intact(self, remote: RemoteFile, check: FileCheck) -> None:
        """Raise DamagedDownload unless the whole file has passed its check."""
        self.excerpts.pop(remote, None)
        self.unproven.discard(remote)
        if not is_hash(remote.etag):
            if not check.passed or (remote.validator is None and self._hash_again(remote) != check.digest):
                raise self._changed(remote)
            self.require_unchanged([remote.name])
        elif not check.passed:
            raise DamagedDownload(
                f"{self.repository}/{remote.name} arrived corrupted: it lacks the hash that "
                f"{self.endpoint} states; pull again"
            )

    def _hash_again(self, remote: RemoteFile) -> str:
        """Download a file again and return its hash. Without an ETag or date, this is the only way to detect a change."""
        warn_once(
            self._warn,
            f"{self.endpoint} sends neither ETag nor Last-Modified, so each file is downloaded twice and compared",
        )
        check = FileCheck(remote.etag, remote.size_bytes)
        for piece in self._download(remote, 0, remote.size_bytes):
            check.update(piece)
        return check.digest

    def prove(self) -> None:
        """Read each partially downloaded file in full and check its hash, which verifies the byte ranges read earlier."""
        for remote in list(self.unproven):
            for _ in self.stream_checked(remote):
                pass

    def stream_checked(self, remote: RemoteFile) -> Iterator[bytes]:
        """Stream a whole file, and raise DamagedDownload at the end if verification fails."""
        check = self.check_of(remote)
        for piece in self.stream(remote, 0, remote.size_bytes):
            check.update(piece)
            yield piece
        self.require_intact(remote, check)

    def stream(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Stream bytes ``[start, end)`` of a file, and record their CRC so that they can be verified later."""
        excerpt = Excerpt(start, start)
        self.excerpts.setdefault(remote, []).append(excerpt)
        for piece in self._pieces(remote, start, end):
            excerpt.extend(piece)
            yield piece

    def _pieces(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Stream bytes ``[start, end)`` of a file, from the local Hugging Face cache if that has an intact copy."""
        cached = self._in_cache(remote) if start < end else None
        return _read_range(cached, start, end) if cached else self._download(remote, start, end)

    def _in_cache(self, remote: RemoteFile) -> Path | None:
        if remote not in self._cached:
            path = cached_file(self.repository, remote.etag, remote.size_bytes) if is_hash(remote.etag) else None
            if path is not None and not FileCheck(remote.etag, remote.size_bytes).read(path):
                self._warn(f"{remote.name} is damaged in the hub's cache ({path}), so it is downloaded")
                path = None
            self._cached[remote] = path
        return self._cached[remote]

    def _download(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Download a byte range of a file, resuming after each interruption.

        The failure count resets whenever data arrives.
        """
        at = start
        single_until = start
        failures = 0
        while at < end:
            if is_large(end - at) and at >= single_until:
                at = yield from self._receive_in_parallel(remote, at, end)
                single_until = at + RANGE_BYTES
                continue
            before = at
            answer = self._receive(remote, at, end)
            try:
                for piece in gathered(answer) if is_large(remote.size_bytes) else answer:
                    at += len(piece)
                    failures = 0
                    yield piece
                if at == before:
                    raise EOFError("the answer was empty")
            except SlowConnection:
                continue
            except LocalError:
                raise
            except Exception as error:  # The error types depend on the HTTP client that `huggingface_hub` uses.
                failures += 1
                if not self._pause(failures, error):
                    raise LocalError(
                        f"{self.repository}/{remote.name}: the download was interrupted "
                        f"({self._cause(error)}){self._client.token_hint}; pull again to resume"
                    ) from error

    def _receive_in_parallel(self, remote: RemoteFile, start: int, end: int) -> Generator[bytes, None, int]:
        """Stream a byte range over several connections until one fails, and return the offset reached.

        A mirror may allow only one connection or not support ranges. A failure here therefore does not count against
        the retry limit. The caller continues with a single request, which reveals the actual error.
        """
        at = start
        try:
            for piece in in_parallel(functools.partial(self._receive_range, remote), start, end):
                at += len(piece)
                yield piece
        except DamagedDownload:
            raise
        except Exception as error:  # noqa: BLE001  # The error types depend on the HTTP client.
            if status_of(error) == HTTPStatus.TOO_MANY_REQUESTS:
                self._pause(1, error)
            elif not self._warned_of_one_connection:
                self._warned_of_one_connection = True
                self._warn(
                    f"the download on several connections failed ({self._cause(error)}); "
                    "it goes on with one, which may be slower"
                )
        return at

    def _receive_range(self, remote: RemoteFile, start: int, end: int) -> Generator[bytes, None, None]:
        """Stream bytes ``[start, end)`` of a file, and reconnect whenever the connection becomes slow.

        The response is read to its end, so that the HTTP client can reuse the connection.
        """
        at = start
        while at < end:
            with contextlib.suppress(SlowConnection), contextlib.ExitStack() as stack:
                answer = self._open(remote, {"Range": f"bytes={at}-{end - 1}"}, stack)
                for piece in self._throughput.watch(answer.iter_raw()):
                    at += len(piece)
                    if answer.status_code != 206 or at > end:
                        raise LocalError(f"{self.endpoint} returned a different byte range than requested")
                    yield piece
                return

    def _receive(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Stream the body of one request for a byte range, limited to `RANGE_BYTES` if the server supports ranges."""
        headers = {}
        asked = min(end, start + RANGE_BYTES)
        if (start, asked) != (0, remote.size_bytes):
            headers["Range"] = f"bytes={start}-{asked - 1 if asked < remote.size_bytes else ''}"
        with contextlib.ExitStack() as stack:
            answer = self._open(remote, headers, stack)
            skipped = 0 if answer.status_code == 206 else start  # A server without range support starts at byte 0.
            if skipped and end < remote.size_bytes:
                raise RangesUnsupported(f"{self.endpoint} does not support range requests: pull the whole model")
            at = start - skipped
            can_resume = answer.status_code == 206 if headers else answer.headers.get("Accept-Ranges") == "bytes"
            for piece in self._throughput.watch(answer.iter_raw()) if can_resume else answer.iter_raw():
                at += len(piece)
                if (at > end and answer.status_code == 206) or at > remote.size_bytes:
                    raise LocalError(
                        f"{self.repository}/{remote.name} is longer than the {remote.size_bytes} bytes announced"
                    )
                wanted = piece[: len(piece) - max(at - end, 0)][max(start - (at - len(piece)), 0) :]
                if wanted:
                    yield wanted
                if at >= end:
                    return

    def _open(self, remote: RemoteFile, headers: Mapping[str, str], stack: contextlib.ExitStack) -> Any:
        """Open a streaming GET request for a file.

        The request always goes to the Hub's URL, because the signed redirect to the storage host expires. The HTTP
        client does not forward the access token to that host.
        """
        from huggingface_hub import utils  # noqa: PLC0415 - too large for the daemon

        def request(common: dict[str, str]) -> Any:
            sent = {**common, "Accept-Encoding": "identity", **headers}
            stream = utils.get_session().stream(
                "GET", remote.url, headers=sent, follow_redirects=True, timeout=TIMEOUT_S
            )
            response = stack.enter_context(stream)
            utils.hf_raise_for_status(response)
            return response

        answer = self._client.send(request)
        if remote.validator is not None and remote.validator.contradicts(answer):
            raise self._changed(remote)
        host = storage_host(answer, self.endpoint)
        if (size_bytes := stated_size(answer)) not in (None, remote.size_bytes):
            self.require_unchanged([remote.name])
            server = f"the storage host {host}" if host else self.endpoint
            raise LocalError(
                f"{server} sends {size_bytes} bytes instead of the {remote.size_bytes} of {remote.name}, "
                f"perhaps a block page; {_BLOCKED_HOST_HINT}"
            )
        self._working_hosts.add(host)
        return answer


@dataclass(frozen=True, slots=True)
class _FileProgress:
    """Converts the progress of one file into the progress of the whole download."""

    progress: Progress
    before_bytes: int
    total_bytes: int

    def at(self, done_bytes: int) -> None:
        self.progress("download", self.before_bytes + done_bytes, self.total_bytes)


def missing_config_message(names: Iterable[str], where: str, gguf: str) -> str:
    """Return the error message for a model without ``config.json``, based on the files that it does have.

    ``gguf`` is a template for the suggested commands. It may contain ``{file}`` and ``{name}``, the common prefix of a
    split GGUF's files.
    """
    files = sorted(names)
    models = [name for name in files if is_gguf_model(name)]
    if models:
        parts = str(PurePosixPath(models[0]).with_name(gguf_name(Path(models[0]))))
        command = gguf.replace("{name}", parts).replace("{file}", models[0])
        return f"{where} has GGUF files only: take one of them, such as {command}"
    if "adapter_config.json" in files:
        return f"{where} has no config.json: it is an adapter (LoRA), which has to be merged into its model first"
    if "params.json" in files:
        return f"{where} has no config.json: it is in its makers' own format; take the model's files for transformers"
    return f"config.json is missing from {where}: not a model that transformers loads"


def _read_range(path: Path, start: int, end: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(start)
        for at in range(start, end, _READ_BYTES):
            yield file.read(min(end - at, _READ_BYTES))


def _key(remote: RemoteFile) -> str:
    """Return a folder name unique to one version of a file, so that a download never resumes another commit's data."""
    return hashlib.sha256(f"{remote.etag} {remote.size_bytes}".encode()).hexdigest()[:16]


def _read(path: Path) -> bytes:
    if path.stat().st_size > JSON_CAP_BYTES:
        raise ModelRefused(f"{path.name} is larger than {JSON_CAP_BYTES} bytes")
    return path.read_bytes()
