"""Resumable downloads from the Hugging Face hub or a mirror.

Fetches safetensors, JSON and the tokenizer, never pickles or code. The protocol comes from ``huggingface_hub``, imported lazily.
Its own downloader discards partial files on exit. Here they stay in the partial folder, keyed by etag, and the next call requests
the rest. The first response pins the commit, so a concurrent push cannot mix two models.

Errors: ModelNotFound, ModelRefused, LocalError when the hub cannot be reached, StoreFull.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import re
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from pathlib import Path, PurePosixPath
from typing import Any, Final, TypeVar

from meshd.errors import LocalError, ModelNotFound, ModelRefused
from meshd.models.catalog import CATALOG
from meshd.models.download.huggingface.hub_choice import HEAD_BYTES, choose_gguf, gguf_models, is_gguf_model
from meshd.models.download.huggingface.hub_ranges import gathered, in_parallel, is_large
from meshd.models.download.huggingface.proxies import settle_proxies, suspects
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
from meshd.models.gguf.reader import gguf_name
from meshd.models.names import nearest_model
from meshd.models.storage.own_files import make_download_folder, note_fetched
from meshd.models.tokenizer.tokenizer_json import SENTENCEPIECE_FILE, TOKENIZER_FILE

SMALL_FILES: Final = ("config.json", "generation_config.json", *TOKENIZER_FILES)

ATTEMPTS = 25  # consecutive, without progress: they outlast ten minutes without a network
FEW_ATTEMPTS: Final = 5  # until the hub has answered once, and after a refusal
PAUSE_S = 1.0  # it doubles with each attempt
LONGEST_PAUSE_S: Final = 30.0
TIMEOUT_S = 20.0  # without a byte
WAITS: Final = 20  # consecutive rate-limit waits
LONGEST_WAIT_S: Final = 900.0  # the hub counts requests in windows of five minutes
RANGE_BYTES = (
    2 << 30
)  # at most so much is asked for at once: the hub's storage may refuse to send a very large file whole
_NO_REASON: Final = (
    " without a reason. A private model needs a token in HF_TOKEN that may read it; else a proxy or firewall may refuse"
)
_NO_CONNECTION: Final = {"ConnectError", "ConnectTimeout", "ProxyError"}
_BROKEN_LINE: Final = {"NetworkError", "TimeoutException", "RemoteProtocolError", "ProxyError", "SSLError"}
_READ_BYTES: Final = 4 << 20
_FOR_NOW: Final = (408, 425, 429)  # retryable statuses

T = TypeVar("T")


def default_endpoint() -> str:
    """The hub that ``HF_ENDPOINT`` names, else the public one."""
    return os.environ.get("HF_ENDPOINT", "").rstrip("/") or "https://huggingface.co"


class DamagedDownload(LocalError):
    """A file came with another hash than the hub announced."""


@dataclass(frozen=True, slots=True)
class RemoteFile:
    """One file of the repository, as the hub describes it before it is fetched."""

    name: str
    url: str
    etag: str
    size_bytes: int


class HubRepository:
    """One repository at one commit, fetched into ``partial``. ``revision``: a branch, tag or commit. ``warn`` reports delays.

    Unless ``patient``, a question is asked only once.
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
    ) -> None:
        self.repository = repository
        self.partial = partial
        self.endpoint = endpoint or default_endpoint()
        self.commit = revision or "main"  # the commit's own id after the first answer
        self._warn = warn
        self._patient = patient
        self._described: dict[str, RemoteFile | None] = {}
        self._names: list[str] | None = None
        self._reached = False
        self._answered = False
        self._told_of_one_connection = False
        self._cached: dict[RemoteFile, Path | None] = {}
        self.excerpts: dict[RemoteFile, list[Excerpt]] = {}  # what was read of each file since its last check
        self.unproven: set[RemoteFile] = set()  # files of which weights were read in parts: see `prove`

    @property
    def etags(self) -> dict[str, str]:
        """The version of each file that was asked for so far; "" for one that does not exist."""
        return {name: remote.etag if remote else "" for name, remote in self._described.items()}

    def find_commit(self) -> str:
        """The commit that the revision stands for now."""
        if self.describe("config.json") is None:
            self.names()
        return self.commit

    def gguf_models(self) -> dict[str, tuple[str, ...]]:
        """The files of each of its GGUF models, by tag."""
        return gguf_models(self.names())

    def choose_gguf(self, wanted: str) -> str:
        """The tag of the GGUF that ``wanted`` means."""

        def head_of(name: str) -> bytes:
            remote = self.require(name)
            return b"".join(self.stream(remote, 0, min(HEAD_BYTES, remote.size_bytes)))

        return choose_gguf(self.gguf_models(), wanted, self.repository, head_of)

    def has_checkpoint(self) -> bool:
        """True unless the repository has the model only as GGUF."""
        if self.describe("config.json") is not None:
            named = any(map(self.describe, (SINGLE_FILE, INDEX_FILE)))
            if named or any(name.endswith(".safetensors") for name in self.names()):
                return True
        return not self.gguf_models()

    def fetch_small(self) -> list[Path]:
        """Fetch config, tokenizer and index, so that a model can be refused before gigabytes are downloaded."""
        config = self.describe("config.json")
        if config is None:
            raise ModelRefused(without_config(self.names(), self.repository, f"'meshd pull {self.repository}'"))
        paths = [self._fetch(config, None)]
        refuse_unsafe(parse_json_untrusted(_read(paths[0]), "config.json"))
        found = [self.describe(name) for name in SMALL_FILES[1:]]
        if TOKENIZER_FILE not in [remote.name for remote in found if remote is not None]:
            found.append(self.describe(SENTENCEPIECE_FILE))
        if self.describe(SINGLE_FILE) is None:
            found.append(self.describe(INDEX_FILE))
        return [*paths, *(self._fetch(remote, None) for remote in found if remote is not None)]

    def reopen(self, remote: RemoteFile) -> Path:
        """Rename a fetched file back to its partial name, so it can be truncated and resumed later."""
        return self._whole(remote).replace(self._part(remote))

    def weights(self) -> list[RemoteFile]:
        """The files of its checkpoint: ``model.safetensors``, else what the index names, else `unindexed_files`."""
        single = self.describe(SINGLE_FILE)
        if single is not None:
            return [single]
        index = self.describe(INDEX_FILE)
        if index is None:
            return [self.require(name) for name in unindexed_files(self.names(), self.repository)]
        names = sorted(set(parse_index_untrusted(_read(self._fetch(index, None)), INDEX_FILE).values()))
        if not any(map(self.describe, names)):  # the index was left over from other files
            with contextlib.suppress(ModelRefused):
                names = unindexed_files(self.names(), self.repository)
        for name in names:
            if self.describe(name) is None:
                raise ModelRefused(f"{self.repository}: {INDEX_FILE} names {name}, which is not in the repository")
        return [self.require(name) for name in names]

    def lacking_bytes(self, files: Iterable[RemoteFile]) -> int:
        """Bytes of ``files`` still to download."""
        return sum(remote.size_bytes - self._held_bytes(remote) for remote in files)

    def fetch(self, weights: Sequence[RemoteFile], progress: Progress | None) -> list[Path]:
        """Download whole files, in order."""
        total = sum(remote.size_bytes for remote in weights)
        done, paths = 0, []
        for remote in weights:
            report = None if progress is None else _Total(progress, done, total)
            paths.append(self._fetch(remote, report))
            done += remote.size_bytes
        return paths

    def names(self) -> list[str]:
        """All files of the repository; none where a mirror does not list them."""
        import huggingface_hub  # noqa: PLC0415  heavy, and not for the daemon

        if self._names is None:
            api = huggingface_hub.HfApi(self.endpoint)
            about = None
            with contextlib.suppress(ModelRefused):
                about = self._ask(self.repository, lambda: api.model_info(self.repository, revision=self.commit))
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
        """A file's metadata from the hub; None if it does not exist."""
        if name not in self._described:
            self._described[name] = self._describe(name)
        return self._described[name]

    def _describe(self, name: str) -> RemoteFile | None:
        import huggingface_hub  # noqa: PLC0415  heavy, and not for the daemon

        url = huggingface_hub.hf_hub_url(self.repository, name, revision=self.commit, endpoint=self.endpoint)
        about = self._ask(
            f"{self.repository}/{name}",
            lambda: huggingface_hub.get_hf_file_metadata(url, endpoint=self.endpoint),
        )
        if about is None:
            return None
        if about.size is None:
            raise LocalError(f"{self.endpoint} does not report the size of {self.repository}/{name}")
        self.commit = about.commit_hash or self.commit
        return RemoteFile(name, url, about.etag or f"{self.commit} {name}", about.size)

    def _ask(self, what: str, ask: Callable[[], T]) -> T | None:
        """Call ``ask`` and convert the library's errors to meshd's. Returns None if ``what`` does not exist."""
        from huggingface_hub import errors  # noqa: PLC0415  see _describe

        settle_proxies(self.endpoint)
        try:
            return self._with_retries(ask) if self._patient else ask()
        except errors.GatedRepoError as error:
            raise ModelRefused(
                f"{self.repository} is gated: accept its terms on {self.endpoint}, then set HF_TOKEN"
            ) from error
        except errors.RepositoryNotFoundError as error:
            raise ModelNotFound(
                f"{self.endpoint} has no model {self.repository!r} (or it is private: set HF_TOKEN)"
                f"{nearest_model(self.repository, (row.repository for row in CATALOG if row.repository != self.repository))}"
            ) from error
        except errors.RevisionNotFoundError as error:
            raise ModelNotFound(f"{self.repository} has no revision {self.commit!r}: @main is the newest") from error
        except errors.EntryNotFoundError:
            return None
        except errors.HfHubHTTPError as error:
            status = error.response.status_code if error.response is not None else 0
            if status == 404:  # a mirror that gives no reason
                return None
            kind = ModelRefused if 400 <= status < 500 and status not in _FOR_NOW else LocalError
            raise kind(f"{self.endpoint} refuses {what}: {error_line(error)}") from error
        except LocalError:
            raise
        except Exception as error:  # the library lets its HTTP client's own errors through, whichever that is
            raise LocalError(
                f"{self.endpoint} cannot be reached for {self.repository}: {error_line(error)}; {suspects(self.endpoint, error)}"
            ) from error

    def _with_retries(self, ask: Callable[[], T]) -> T:
        """Call ``ask`` again after a failure that may pass. If no connection was ever made, the device is offline."""
        failures = 0
        while True:
            try:
                answer = self._patiently(ask)
            except Exception as error:  # as in _ask
                self._reached |= not _kinds(error) & _NO_CONNECTION
                failures += 1
                if not (self._reached and _may_pass(error) and self._pause(failures, error)):
                    raise
            else:
                self._reached = self._answered = True
                return answer

    def _pause(self, failures: int, error: Exception) -> bool:
        """Wait before the next retry. Returns False if no retry is left."""
        may_return = self._answered and _may_pass(error)
        if failures >= (ATTEMPTS if may_return else min(ATTEMPTS, FEW_ATTEMPTS)):
            return False
        if failures == 1:
            self._warn(f"the model hub does not answer ({error_line(error)}); trying again")
        time.sleep(min(PAUSE_S * 2 ** (failures - 1), LONGEST_PAUSE_S))
        return True

    def _patiently(self, ask: Callable[[], T]) -> T:
        """Call ``ask``, retrying after each rate-limit wait that the hub requests."""
        for _ in range(WAITS):
            try:
                return ask()
            except Exception as error:  # as in _ask
                if not self._wait_as_asked(error):
                    raise
        return ask()

    def _wait_as_asked(self, error: Exception) -> bool:
        """Wait as long as a rate-limit response asks. Returns False if ``error`` is no rate limit."""
        wait_s = retry_after_s(error)
        if wait_s is None:
            return False
        if wait_s > LONGEST_WAIT_S:
            raise LocalError(
                f"{self.endpoint} takes no more requests for {wait_s / 60:.0f} minutes: pull again after that"
            ) from error
        self._warn(f"{self.endpoint} asks to wait {wait_s:.0f} s: too many requests")
        time.sleep(wait_s)
        return True

    def _held_bytes(self, remote: RemoteFile) -> int:
        for path in (self._whole(remote), self._part(remote)):
            if path.is_file():
                return min(path.stat().st_size, remote.size_bytes)
        return 0

    def _whole(self, remote: RemoteFile) -> Path:
        return self.partial / _key(remote) / remote.name

    def _part(self, remote: RemoteFile) -> Path:
        return self.partial / _key(remote) / f"{remote.name}.part"

    def _fetch(self, remote: RemoteFile, report: _Total | None) -> Path:
        """Download and verify a file, resuming a partial one."""
        whole, part = self._whole(remote), self._part(remote)
        note_fetched(self.partial / _key(remote), remote.name)
        if whole.is_file():  # an earlier pull may have left it, so it is checked again
            whole.replace(part)
        make_download_folder(whole.parent)
        if part.is_file() and part.stat().st_size > remote.size_bytes:
            part.unlink()
        with part.open("ab", buffering=0) as file:  # unbuffered: an interruption loses only bytes in flight
            for piece in self.stream(remote, file.tell(), remote.size_bytes):
                file.write(piece)
                if report is not None:
                    report.at(file.tell())
        check = self.check_of(remote)
        check.read(part)
        try:
            self.require_intact(remote, check)
        except DamagedDownload:
            part.unlink()
            raise
        part.replace(whole)
        return whole

    def check_of(self, remote: RemoteFile) -> FileCheck:
        """Return a hash check for a whole remote file, which also verifies the excerpts read from it so far."""
        return FileCheck(remote.etag, remote.size_bytes, self.excerpts.get(remote, ()))

    def require_intact(self, remote: RemoteFile, check: FileCheck) -> None:
        """Raise DamagedDownload unless the whole file has passed its check."""
        self.excerpts.pop(remote, None)
        self.unproven.discard(remote)
        if not check.passed:
            raise DamagedDownload(
                f"{self.repository}/{remote.name} came damaged: it lacks the hash that {self.endpoint} states; pull again"
            )

    def prove(self) -> None:
        """Read the `unproven` files whole, since only that shows whether their parts were intact."""
        for remote in list(self.unproven):
            for _ in self.stream_checked(remote):
                pass

    def stream_checked(self, remote: RemoteFile) -> Iterator[bytes]:
        """Stream a whole file. Raises DamagedDownload at its end."""
        check = self.check_of(remote)
        for piece in self.stream(remote, 0, remote.size_bytes):
            check.update(piece)
            yield piece
        self.require_intact(remote, check)

    def stream(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Stream bytes ``[start, end)`` of a file, from the hub's cache if that has it intact."""
        excerpt = Excerpt(start, start)
        self.excerpts.setdefault(remote, []).append(excerpt)
        cached = self._in_cache(remote) if start < end else None
        for piece in _read_range(cached, start, end) if cached else self._download(remote, start, end):
            excerpt.extend(piece)
            yield piece

    def _in_cache(self, remote: RemoteFile) -> Path | None:
        if remote not in self._cached:
            path = cached_file(self.repository, remote.etag, remote.size_bytes) if is_hash(remote.etag) else None
            if path is not None and not FileCheck(remote.etag, remote.size_bytes).read(path):
                self._warn(f"{remote.name} is damaged in the hub's cache ({path}), so it is downloaded")
                path = None
            self._cached[remote] = path
        return self._cached[remote]

    def _download(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Download a range of a file, asking for the rest after each break.

        The attempts are counted from the last byte that came.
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
            except LocalError:
                raise
            except Exception as error:  # as in _ask
                failures += 1
                if not self._pause(failures, error):
                    raise LocalError(
                        f"{self.repository}/{remote.name}: the download broke ({error_line(error)}); "
                        "pull again to go on from there"
                    ) from error

    def _receive_in_parallel(self, remote: RemoteFile, start: int, end: int) -> Generator[bytes, None, int]:
        """Stream a byte range on several connections until one fails, and return the offset reached.

        A mirror may allow only one, or give no ranges. So this is no attempt, and a single request finds out what is wrong.
        """
        at = start
        try:
            for piece in in_parallel(functools.partial(self._receive_range, remote), start, end):
                at += len(piece)
                yield piece
        except Exception as error:  # noqa: BLE001  # as in _ask
            was_rate_limit = self._wait_as_asked(error)  # which has a warning of its own
            if not was_rate_limit and not self._told_of_one_connection:
                self._told_of_one_connection = True
                self._warn(
                    f"the download on several connections failed ({error_line(error)}); it goes on with one, which may be slower"
                )
        return at

    def _receive_range(self, remote: RemoteFile, start: int, end: int) -> Generator[bytes, None, None]:
        """Stream one response with just this range. It is read to its end, so that its connection serves the next."""
        with contextlib.ExitStack() as stack:
            answer = self._open(remote.url, {"Range": f"bytes={start}-{end - 1}"}, stack)
            at = start
            for piece in answer.iter_raw():
                at += len(piece)
                if answer.status_code != 206 or at > end:
                    raise LocalError(f"{self.endpoint} does not keep to the range that it was asked for")
                yield piece

    def _receive(self, remote: RemoteFile, start: int, end: int) -> Iterator[bytes]:
        """Stream one response, of at most `RANGE_BYTES` if the server gives ranges, until it ends or fails."""
        headers = {}
        asked = min(end, start + RANGE_BYTES)
        if (start, asked) != (0, remote.size_bytes):
            headers["Range"] = f"bytes={start}-{asked - 1 if asked < remote.size_bytes else ''}"
        with contextlib.ExitStack() as stack:
            answer = self._patiently(lambda: self._open(remote.url, headers, stack))
            skipped = 0 if answer.status_code == 206 else start  # a server without range support starts at 0
            if skipped and end < remote.size_bytes:
                raise LocalError(f"{self.endpoint} gives no parts of files: pull the whole model")
            at = start - skipped
            for piece in answer.iter_raw():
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

    def _open(self, url: str, headers: Mapping[str, str], stack: contextlib.ExitStack) -> Any:
        """Open a request, always at the hub's URL: the signed redirect to the storage host expires. The client does not send the
        token to that host."""
        from huggingface_hub import utils  # noqa: PLC0415  see _describe

        session = utils.get_session()
        sent = {**utils.build_hf_headers(), "Accept-Encoding": "identity", **headers}
        answer = stack.enter_context(session.stream("GET", url, headers=sent, follow_redirects=True, timeout=TIMEOUT_S))
        utils.hf_raise_for_status(answer)
        return answer


@dataclass(frozen=True, slots=True)
class _Total:
    """Reports one file's progress as part of the whole download's."""

    progress: Progress
    before_bytes: int
    total_bytes: int

    def at(self, done_bytes: int) -> None:
        self.progress("download", self.before_bytes + done_bytes, self.total_bytes)


def without_config(names: Iterable[str], where: str, gguf: str) -> str:
    """Return the error message for a model without ``config.json``, chosen by the files that it has.

    ``gguf``: the commands that take a GGUF, with ``{file}`` and ``{name}`` (what the names of all its parts begin with).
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


def retry_after_s(error: BaseException) -> float | None:
    """The wait that a rate-limit response (HTTP 429) requests; None for other errors. Reads ``Retry-After`` (seconds or a date)
    and the hub's ``RateLimit`` (``"api";r=0;t=55``)."""
    answer = getattr(error, "response", None)
    if getattr(answer, "status_code", None) != 429:
        return None
    headers = getattr(answer, "headers", {})
    said = headers.get("Retry-After", "").strip()
    window = re.search(r"\bt=([0-9]+)", headers.get("RateLimit", ""))
    if said.isascii() and said.isdigit():
        return float(said)
    if said:
        with contextlib.suppress(ValueError):
            return max(parsedate_to_datetime(said).timestamp() - time.time(), 0.0)
    return float(window[1]) if window else PAUSE_S


def _kinds(error: Exception) -> set[str]:
    """The names of an error's classes. They are the same in each HTTP client that a version of the library uses."""
    return {kind.__name__ for kind in type(error).__mro__}


def _may_pass(error: Exception) -> bool:
    status = getattr(getattr(error, "response", None), "status_code", None)
    return status in (408, 500, 502, 503, 504) or bool(_kinds(error) & _BROKEN_LINE)


def _read_range(path: Path, start: int, end: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(start)
        for at in range(start, end, _READ_BYTES):
            yield file.read(min(end - at, _READ_BYTES))


def _key(remote: RemoteFile) -> str:
    """Return the folder's name for one version of a file, so that bytes of another commit are never continued."""
    return hashlib.sha256(f"{remote.etag} {remote.size_bytes}".encode()).hexdigest()[:16]


def _read(path: Path) -> bytes:
    if path.stat().st_size > JSON_CAP_BYTES:
        raise ModelRefused(f"{path.name} is larger than {JSON_CAP_BYTES} bytes")
    return path.read_bytes()


def error_line(error: Exception) -> str:
    """A one-line description of the error, with the HTTP status and the server's reason if present."""
    answer = getattr(error, "response", None)
    if answer is not None:
        reason = getattr(error, "server_message", None) or answer.headers.get("X-Error-Message", "")
        status = f"{answer.status_code} {answer.reason_phrase}".strip()
        if reason:
            return f"{status}: {reason.strip().splitlines()[0][:200]}"
        return status + (_NO_REASON if answer.status_code == 403 else "")
    return (str(error).strip().splitlines() or [type(error).__name__])[0][:200]
