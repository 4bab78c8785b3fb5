"""The integrity service finds and repairs damaged model files, so that no engine or tokenizer uses them.

Small files are checked before the tokenizer starts. Tensors are checked by the engine as it loads them, or else by this
service before the load. In the background, a file is checked when another program modifies it, and all files are
checked every few hours (a *scrub*). The service also follows the model's repair log, where engines, ``meshd verify``
and the share server record damage.

An engine that holds a damaged tensor is terminated immediately, so its requests fail over to a replica and no cached
state survives. The tensor is restored from a peer, or else from the model's source, and its layers cannot load until
then. Failures raise ModelRefused (naming the tensor), StoreFull or StateError.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from typing import Final

import trio

from meshd.background_policy import BackgroundJob
from meshd.errors import MeshdError, ModelRefused, StoreMissing
from meshd.eventlog import EventLog
from meshd.hosting.wakeup import Wakeup
from meshd.inference.served import ServedModel
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import QSPEC_FILE, TensorInfo
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.spec import ModelFolder, open_folder
from meshd.models.sharing.fetch import Fetcher
from meshd.models.side_files import is_side_file
from meshd.models.storage import backup, repair_log
from meshd.models.storage.checksums import CHECKSUMS_FILE
from meshd.models.storage.store_thread import in_store_thread
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.status.model import Reason, ReasonCode
from meshd.system.disk import read_uncached
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.ticks import Rounds
from meshd.vocabulary import LayerRange, slowest_s, stored_name

# The model's folder is checked for modified files at this interval.
POLL_S: Final = 1.0
RESYNC_S: Final = 60.0  # This interval applies while the store reports no change.
# The first background check of the model's files (scrub) starts after this delay. It skips the tensors that a load has
# already verified.
FIRST_SCRUB_S: Final = 30.0
# All files are verified in the background (scrubbed) at this interval.
SCRUB_S: Final = 6 * 3600.0
# A failed repair is retried after this delay.
RETRY_S: Final = 30.0
# A repair warning stays visible for this long, because a disk that has corrupted data once is likely to do so again.
WARNING_RETENTION_S: Final = 24 * 3600.0
# The status lists at most this many past repairs, and a log event at most this many damaged parts.
_MAX_ITEMS_SHOWN: Final = 3
_SOURCE_REPAIR_TIMEOUT_S: Final = 3600.0


class IntegrityService:
    """Checks and repairs the files of the served model.

    Run it in a nursery once the model is found. ``forget_qspec`` is called when the model's reference outputs (qspec)
    have been discarded. ``polled`` is set after each poll of the folder.
    """

    def __init__(
        self,
        log: EventLog,
        served: ServedModel,
        *,
        fetcher: Fetcher,
        offline: bool,
        forget_qspec: Callable[[], None],
    ) -> None:
        self._log, self._served, self._fetcher = log, served, fetcher
        self._offline, self._forget_qspec = offline, forget_qspec
        self._damaged: set[str] = set()
        self._failure: repair_log.RepairEvent | None = None  # This is set if the last repair attempt failed.
        self._repairing = trio.Lock()
        self._polling = trio.Lock()
        self._found = trio.Event()
        self._checking_small_files = trio.Lock()
        # This counts the successful checks of the metadata files, such as the config and the tokenizer.
        self._small_checks = 0
        self._checked: set[str] = set()  # These tensors have been checked since the last scrub.
        self._written: dict[str, int] = {}  # This maps each file name to its ctime.
        self._began = time.time()
        # This is an ordered set of the repair log entries seen so far.
        self._entries: dict[repair_log.RepairEvent, None] = {}
        self.warnings: list[str] = []  # These warnings come from the last `check_layers` call.
        self.polled = Wakeup()

    @property
    def _folder(self) -> Path | None:
        return self._served.local.folder if self._served.local else None

    @property
    def _name(self) -> str:
        return stored_name(self._served.spec.name) if self._served.spec else ""

    @property
    def _digest(self) -> str:
        return self._served.spec.digest if self._served.spec else ""

    @property
    def damage(self) -> list[Reason]:
        """The current damage and the latest repairs, for ``/status``."""
        past = (
            e
            for e in self._entries
            if e.outcome in ("repaired", "discarded") and time.time() - e.t < WARNING_RETENTION_S
        )
        texts = list(dict.fromkeys(entry.text(self._name) for entry in past))[-_MAX_ITEMS_SHOWN:]
        found = [Reason(ReasonCode.DAMAGED, text) for text in texts]
        if self._failure:
            found.insert(0, Reason(ReasonCode.UNREPAIRED, self._refusal(self._failure).message))
        return found

    async def check_small_files(self) -> None:
        """Verify the manifest, config, tokenizer, chat template, file headers and reference outputs, and repair any
        damage.

        The tokenizer and the engine start together, so concurrent callers share one successful check.
        """
        passed_before = self._small_checks
        async with self._checking_small_files:
            if self._small_checks == passed_before:
                await self._check_small_files()
                self._small_checks += 1

    async def _check_small_files(self, *, qspec: bool = True) -> None:
        if (folder := self._folder) is None:
            return
        for entry in await trio.to_thread.run_sync(partial(backup.restore, folder, qspec=qspec)):
            self._see(entry)
        try:
            await in_store_thread(_verify_small_files, folder)
        except ModelRefused as error:  # The backup is missing or also damaged.
            try:
                names = await self._fetcher.repair_small_files(self._digest, folder)
            except StoreMissing:
                raise
            except MeshdError as why_not:
                raise ModelRefused(f"{self._name}: {error.message}; peers: {why_not.message}") from error
            await self._record(folder, "repaired", names, "a neighbour")

    async def check_layers(self, layers: LayerRange, progress: Callable[[float], None]) -> None:
        """Verify the tensors of ``layers``, which must all be on the disk, and repair any damage.

        ``progress`` receives 0..1.
        """
        if (folder := self._folder) is None:
            return
        await self._poll_folder(folder)  # An engine may have just logged damage.
        tensors = (await in_store_thread(_open, folder)).tensors_of(layers)
        # Handle known damage first, so that a retried load fails without rereading everything.
        await self._require_repaired(folder, tensors)
        self.warnings = await self._check(folder, tensors, progress)
        await self._require_repaired(folder, tensors)

    async def leave_to_engine(self, layers: LayerRange) -> None:
        """Repair any known damage in ``layers`` before they are loaded by an engine that verifies weights itself.

        The next background scrub skips these tensors.
        """
        if (folder := self._folder) is None:
            return
        tensors = (await in_store_thread(_open, folder)).tensors_of(layers)
        await self._require_repaired(folder, tensors)
        self._checked.update(tensor.name for tensor in tensors)

    async def run(self) -> None:
        """Check and repair the model's files until cancelled."""
        if (folder := self._folder) is None:
            return
        rounds = Rounds(RESYNC_S, inputs=lambda: self._served.stage, is_busy=lambda: bool(self._damaged))
        self._served.store_changed.subscribe(rounds.wake)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._scrub, folder)
            nursery.start_soon(self._keep_repairing, folder)
            while True:
                # The model may have been removed. The next load reports other errors.
                with contextlib.suppress(MeshdError):
                    await self._poll_folder(folder)
                self.polled.set()
                await rounds.wait(POLL_S)

    # --- finding damage -----------------------------------------------------------------------------------------------

    async def _poll_folder(self, folder: Path) -> None:
        """Process new entries in the repair log, and verify the files that were modified since the last poll."""
        async with self._polling:
            await self._poll(folder)

    async def _poll(self, folder: Path) -> None:
        # An engine that was still loading when the damage was found was not stopped then, so check it again now.
        if self._damaged and self._served.engine is not None:
            await self._end_damaged_engine(await in_store_thread(_open, folder))
        before, self._written = self._written, await in_store_thread(_written, folder)
        changed = {name for name, at in self._written.items() if before.get(name) != at}
        if repair_log.LOG_FILE in changed:
            for entry in await in_store_thread(repair_log.read, folder):
                if self._see(entry, is_added=bool(before)) and entry.outcome == "damaged":
                    await self._mark_damaged(folder, entry.names)
        if changed := (changed & set(before)) - {repair_log.LOG_FILE, CHECKSUMS_FILE}:
            # Skip the reference outputs (qspec) if they are unchanged. That file is large, and this check runs whenever
            # a fetch rewrites the metadata backup.
            await self._check_small_files(qspec=QSPEC_FILE in changed)
            tensors = (await in_store_thread(_open, folder)).checkpoint.tensors.values()
            await self._check(folder, [t for t in tensors if t.file in changed and t.name not in self._damaged])

    async def _scrub(self, folder: Path) -> None:
        for pause_s in chain([FIRST_SCRUB_S], repeat(SCRUB_S)):
            await trio.sleep(pause_s)
            with contextlib.suppress(MeshdError):
                await self._scrub_once(folder)
            self._checked.clear()

    async def _scrub_once(self, folder: Path) -> None:
        """Check the tensors that have not been checked yet, one at a time with pauses, bypassing the page cache."""
        await self._check_small_files()
        checks = await in_store_thread(_checks, folder)
        worked_s = 0.0
        for tensor in (await in_store_thread(_open, folder)).checkpoint.tensors.values():
            async with self._served.background.turn(BackgroundJob.SCRUB, worked_s):
                began = trio.current_time()
                is_checked = tensor.name in self._checked
                if not (is_checked or await trio.to_thread.run_sync(_is_intact_on_disk, folder, checks, tensor)):
                    await self._report(folder, [tensor.name])
                worked_s = trio.current_time() - began

    async def _check(
        self,
        folder: Path,
        tensors: Collection[TensorInfo],
        progress: Callable[[float], None] = lambda _share: None,
    ) -> list[str]:
        """Check ``tensors`` at full speed, and report the damaged ones. Returns `TensorChecks.warnings`."""
        checks = await in_store_thread(_checks, folder)

        def tell(_stage: str, done: int, total: int) -> None:
            trio.from_thread.check_cancelled()
            trio.from_thread.run_sync(progress, done / max(total, 1))

        def check() -> list[str]:
            with disk_errors(folder):
                return checks.damaged_among(tensors, tell)

        await self._report(folder, await trio.to_thread.run_sync(check))
        self._checked.update(tensor.name for tensor in tensors)
        return checks.warnings

    async def _report(self, folder: Path, damaged: Collection[str]) -> None:
        if damaged:
            # Record the damage on disk, because other nodes may share this store.
            await self._record(folder, "damaged", damaged)
            await self._mark_damaged(folder, damaged)

    async def _mark_damaged(self, folder: Path, names: Iterable[str]) -> None:
        """Mark these tensors for repair, and terminate the engine if it holds any of them."""
        stored = await in_store_thread(_open, folder)
        damaged = set(names) & set(stored.checkpoint.tensors)
        self._damaged |= damaged
        await self._end_damaged_engine(stored)
        await self._record(folder, "repairing", damaged)
        self._failure = None
        self._found.set()

    async def _end_damaged_engine(self, stored: ModelFolder) -> None:
        engine = self._served.engine
        if engine is not None and self._damaged.intersection(stored.anatomy.names(engine.info.layers)):
            await engine.aclose()

    async def _record(
        self, folder: Path, outcome: repair_log.Outcome, names: Iterable[str], detail: str = ""
    ) -> repair_log.RepairEvent:
        """Append an event to the repair log, and return it.

        It is marked as seen first, or `_poll_folder` would take it for another process's entry.
        """
        entry = repair_log.RepairEvent(time.time(), outcome, tuple(sorted(names)), detail)
        self._see(entry)
        await in_store_thread(repair_log.write, folder, entry)
        return entry

    def _see(self, entry: repair_log.RepairEvent, *, is_added: bool = False) -> bool:
        """Mark a repair log entry as seen, and return whether it is new.

        An entry is new if it has not been seen and does not predate this service. ``is_added`` marks an entry that
        appeared since the last poll. Its timestamp is ignored, because it may come from another device's clock.
        """
        news = entry not in self._entries and (is_added or entry.t >= self._began)
        recent = (
            entry not in self._entries and time.time() - entry.t < WARNING_RETENTION_S and entry.outcome == "repaired"
        )
        self._entries[entry] = None
        if (news or recent) and entry.outcome != "repairing":
            self._log.emit(
                "damaged" if entry.outcome in ("damaged", "unrepaired") else "repaired",
                level="error" if entry.outcome == "unrepaired" else "warning",
                text=entry.text(self._name),
                model=self._name,
                parts=list(entry.names[:_MAX_ITEMS_SHOWN]),
            )
        if news and entry.outcome == "discarded":
            self._forget_qspec()
        return news

    # --- repairs ------------------------------------------------------------------------------------------------------

    async def _keep_repairing(self, folder: Path) -> None:
        while True:
            with trio.move_on_after(RETRY_S if self._damaged else float("inf")):
                await self._found.wait()
            self._found = trio.Event()
            with contextlib.suppress(MeshdError):
                await self._repair(folder)

    async def _require_repaired(self, folder: Path, tensors: Iterable[TensorInfo]) -> None:
        names = {tensor.name for tensor in tensors}
        if self._damaged & names:
            await self._repair(folder)
        if self._damaged & names and self._failure:
            raise self._refusal(self._failure)

    async def _repair(self, folder: Path) -> None:
        """Try to repair all damaged tensors. Unrepaired ones stay in ``_damaged``, and ``_failure`` gives the reason."""
        async with self._repairing:
            reasons = []
            ways = (
                ("another process", None),
                ("a neighbour", self._from_peers),
                ("its source", self._from_source),
            )
            for origin, way in ways:
                if not (tried := set(self._damaged)):
                    break
                try:
                    if way is not None:
                        await way(folder, tried)
                except MeshdError as error:
                    reasons.append(error.message)
                if repaired := tried.difference(await in_store_thread(_still_damaged, folder, tried)):
                    self._damaged -= repaired
                    await self._record(folder, "repaired", repaired, origin)
            why, last = "; ".join(reasons) or "the disk corrupts what is written to it", self._failure
            if not self._damaged:
                self._failure = None
            elif last is None or (set(last.names), last.detail) != (self._damaged, why):
                self._failure = await self._record(folder, "unrepaired", self._damaged, why)

    async def _from_peers(self, folder: Path, names: Collection[str]) -> None:
        await self._fetcher.repair(self._digest, folder, names)

    async def _from_source(self, folder: Path, names: Collection[str]) -> None:
        command = module_command("meshd.models.repair", folder, *(["--offline"] if self._offline else []))
        tensors = (await in_store_thread(_open, folder)).checkpoint.tensors.values()
        limit_s = _SOURCE_REPAIR_TIMEOUT_S + slowest_s(
            sum(tensor.size_bytes for tensor in tensors if tensor.name in names)
        )
        try:
            done = await run_job(command, stdin="\n".join(names).encode(), limit_s=limit_s)
        except (OSError, trio.TooSlowError) as error:
            raise ModelRefused(f"its source cannot be asked: {str(error) or 'it takes too long'}") from error
        if done.status:
            raise ModelRefused(done.last_words or "its source cannot be asked")

    def _refusal(self, failure: repair_log.RepairEvent) -> ModelRefused:
        return ModelRefused(f"{failure.text(self._name)}. Pull it again, or start a device that has it")


def _open(folder: Path) -> ModelFolder:
    with disk_errors(folder):
        return open_folder(folder)


def _checks(folder: Path) -> TensorChecks:
    with disk_errors(folder):
        return TensorChecks(folder)


def _is_intact_on_disk(folder: Path, checks: TensorChecks, tensor: TensorInfo) -> bool:
    with disk_errors(folder):
        # Disabling read-ahead keeps the daemon's memory use low.
        return checks.is_valid(tensor, partial(read_uncached, ahead_bytes=0))


def _verify_small_files(folder: Path) -> None:
    with disk_errors(folder):
        verify_small_files(folder)


def _still_damaged(folder: Path, names: Collection[str]) -> list[str]:
    with disk_errors(folder):
        return damaged_tensors(folder, read_manifest(folder), open_folder(folder).checkpoint.need(names))


def _written(folder: Path) -> dict[str, int]:
    """Return each file's ctime by file name. Unlike the mtime, the ctime cannot be reset by other programs."""
    with disk_errors(folder):
        files = (path for path in folder.iterdir() if not is_side_file(path.name))
        return {path.name: path.stat().st_ctime_ns for path in files if path.exists()}
