"""The on-disk KV cache, which lets long conversations survive eviction and restarts.

A conversation is saved incrementally, once its response has ended and the node is idle (`disk.py` has the file format).
It is loaded like replicated state from a peer, so the engine checks every piece. A span is valid only for the model,
numerics, mesh key and API key that it was computed with. Recurrent state is saved at the end and once shortly before
it, where a different user message could follow the same system prompt. Every cache breakpoint gets its sliding window
or recurrent state too.

Unless a size is configured, only the system prompts of launched agents are kept. The transcript is then truncated
before it is queued, so no later token reaches the disk.

The cache times a read of its first file, and disables itself for that model if recomputing is not much slower.
"""

from __future__ import annotations

import contextlib
import hashlib
import shutil
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import trio

from meshd.background import BackgroundScheduler
from meshd.background_policy import BackgroundJob, JobPace, JobTurn
from meshd.chain.prefix_cache import disk, thresholds
from meshd.chain.prefix_cache.disk import Span, SpanFile, SpanWriter
from meshd.chain.replication.snapshots import export_snapshot, snapshot_position
from meshd.chain.steps import LOCAL_USER, tenant_key
from meshd.chain.transcript import BLOCK_TOKENS, Transcript
from meshd.errors import BadFrame, BadTensor, MeshdError
from meshd.inference.breakpoints import marks_up_to, turn_breakpoint
from meshd.inference.engine import BeginCopy, Engine, Export, StorePiece
from meshd.models.sizes.kv_budget import in_kv_type
from meshd.ticks import tick
from meshd.vocabulary import MB, LayerRange, SessionId

# If no size is configured, the on-disk KV cache is limited to this size and stores only system prompts.
AUTO_BYTES: Final = 4000 * MB
_AUTO_DISK_DIVISOR: Final = 10  # The default size is also capped at a tenth of the disk.
# One cache file holds at most about this many bytes. Files are kept small because loading one holds its contents in
# memory alongside the session.
SPAN_BYTES: Final = 32 * MB
# KV state is exported from the engine and written to disk in chunks of up to this size.
PIECE_BYTES: Final = 2 * MB
MIN_SPEEDUP: Final = 2.0  # The cache is used only if loading is this many times as fast as recomputing.
# A cache file is deleted when it has not been used for this long.
MAX_UNUSED_S: Final = 30 * 86400.0
DAILY_WRITES: Final = 2  # Writes per day are limited to this multiple of the cache size.
SUGGEST_CACHE_S: Final = 30.0  # A prefill that takes this long triggers a suggestion to enable the cache.
# An extra snapshot of recurrent state is saved this many tokens before a conversation's end. That position is assumed
# to precede the last user message, so a request with a different message can still use the snapshot.
_USER_MESSAGE_TOKENS: Final = 256
_DAY_S: Final = 86400.0
_CLEANUP_INTERVAL_S: Final = 2.0
# Loading from disk is abandoned after this long without progress.
_STALL_TIMEOUT_S: Final = 5.0
# The synthetic test model reports this value in place of a hash of its floating-point arithmetic (``arith``).
_TEST_MODEL_ARITH: Final = "hash"
_MAX_QUEUED_SAVES: Final = 32


@dataclass(frozen=True, slots=True, eq=False)
class Unsaved:
    """A conversation that ``engine`` has just computed in ``layers``, and that is not yet saved to disk.

    ``reopen`` opens a session with the given id from the state in memory, and returns its length. ``chain`` is the
    source that reports the engine's requests to ``background``, and ``turn`` is set while the save runs.
    """

    engine: Engine
    layers: LayerRange
    transcript: Transcript
    reopen: Callable[[SessionId], Awaitable[int]]
    background: BackgroundScheduler
    chain: object = None
    turn: JobTurn | None = None

    def may_continue(self) -> bool:
        """Return whether to save now. Even an overdue save leaves the engine's KV memory to its own requests."""
        is_paused = self.turn is not None and self.background.policy.pace(self.turn) is JobPace.PAUSED
        return not (is_paused or self.background.is_active(self.chain))

    def is_continued_by(self, later: Unsaved) -> bool:
        """Return whether ``later`` extends this conversation, so that saving it saves both."""
        is_same_stage = self.engine is later.engine and self.layers == later.layers
        return is_same_stage and self.transcript.shared(later.transcript) > self.transcript.end - BLOCK_TOKENS


class DiskCache:
    """One node's on-disk KV cache for all its models. Run it in a nursery.

    ``most_bytes`` is the size limit, and 0 disables the cache. If it is None, the cache has a default size and stores
    only the system prompts of coding agents that were started by ``meshd launch``.

    ``tenants`` returns the tenant names of the known API keys, and ``mesh`` returns the id of the mesh key.
    ``is_deleted`` returns whether a model has been deleted, given its digest and whether it is a synthetic test model.
    The cache files of deleted models are removed.
    """

    def __init__(
        self,
        folder: Path,
        most_bytes: int | None,
        *,
        tenants: Callable[[], Collection[str]],
        mesh: Callable[[], str],
        is_deleted: Callable[[str, bool], bool] = lambda _digest, _is_synthetic: False,
    ) -> None:
        self._folder = folder
        self._only_system_prompts = most_bytes is None
        self._most_bytes = AUTO_BYTES if most_bytes is None else most_bytes
        self._tenants = tenants
        self._mesh = mesh
        self._is_deleted = is_deleted
        self._files: list[SpanFile] = []
        self._waiting: list[Unsaved] = []  # The oldest conversation comes first.
        self._unsaved_count = 0  # This counts the conversations dropped because the queue was full.
        self._noted = trio.Event()
        self._saving: Engine | None = None  # This engine has a temporary session open for saving.
        self._loading = trio.Lock()  # Loads are serialised because all of a model's files share one session id.
        self._disk = trio.CapacityLimiter(2)  # A stalled disk must not exhaust the shared thread pool.
        self._pays: dict[str, bool] = {}  # This records, per model and numerics, whether loading beats recomputing.
        # This records, per model and numerics, an amount of free cache space that turned out to be too small for
        # another file.
        self._too_few_bytes: dict[str, int] = {}
        self._warnings: dict[str, str] = {}
        self._day_began, self._written_bytes = time.time(), 0

    @property
    def warnings(self) -> list[str]:
        return list(self._warnings.values())

    async def run(self) -> None:
        """Maintain the cache and write finished conversations to the disk, until cancelled."""
        if not self._most_bytes and not self._folder.is_dir():
            return
        with contextlib.suppress(OSError):  # A disk error is ignored here, because the first write will report it.
            self._files = await trio.to_thread.run_sync(disk.scan, self._folder, limiter=self._disk)
            if self._only_system_prompts:
                self._most_bytes = await trio.to_thread.run_sync(_auto_bytes, self._folder, limiter=self._disk)
        await self._tidy()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._save_queued)
            while self._most_bytes:
                await tick(_CLEANUP_INTERVAL_S)
                if self._files and self._saving is None:  # A running save tidies after each file.
                    await self._tidy()

    async def _save_queued(self) -> None:
        while self._most_bytes:
            await self._noted.wait()
            self._noted = trio.Event()
            while self._waiting:
                async with self._waiting[0].background.turn(BackgroundJob.CACHE_SAVE) as turn:
                    unsaved = next(filter(Unsaved.may_continue, self._waiting), None)
                    if unsaved is not None and await self._save_if_new(replace(unsaved, turn=turn)):
                        self._waiting = [each for each in self._waiting if each is not unsaved]
                    await self._tidy()

    async def _tidy(self) -> None:
        """Delete the files that are too old, exceed the size limit, or may no longer be kept."""
        oldest = time.time() - MAX_UNUSED_S
        keys = self._keys()
        await self._remove(
            [file for file in self._files if file.used < oldest or not self._may_keep(file.span.transcript, keys)]
        )
        for digest, arithmetic in {(file.span.digest, file.span.arithmetic) for file in self._files}:
            if self._is_of_deleted_model(digest, arithmetic):
                await self._remove([file for file in self._files if file.span.digest == digest])
        await self._remove(disk.least_used(self._files, self._most_bytes))

    def _is_of_deleted_model(self, digest: str, arithmetic: str) -> bool:
        return self._is_deleted(digest, arithmetic.partition(" ")[0] == _TEST_MODEL_ARITH)

    def _may_keep(self, transcript: Transcript, keys: Collection[str]) -> bool:
        """Return whether this conversation may be stored on disk.

        Conversations are deleted with their API key, so a node stores only those of keys that it knows.
        """
        if self._only_system_prompts and transcript.end > transcript.instructions:
            return False
        return transcript.tenant in keys or transcript.tenant.startswith(LOCAL_USER)

    def _keys(self) -> set[str]:
        return {tenant_key(tenant) for tenant in ("", *self._tenants())}

    async def _remove(self, files: list[SpanFile]) -> None:
        if files:
            self._files = [file for file in self._files if file not in files]
            await trio.to_thread.run_sync(disk.remove, [file.path for file in files], limiter=self._disk)

    def _arithmetic(self, engine: Engine) -> str:
        return f"{engine.info.arith} {engine.info.layout} {self._mesh()}"

    def _files_of(self, engine: Engine, layers: LayerRange | None = None) -> list[SpanFile]:
        """Return the cache files that ``engine`` can load. If ``layers`` is given, the files must cover those layers."""
        info, arithmetic = engine.info, self._arithmetic(engine)
        return [
            file
            for file in self._files
            if (file.span.digest, file.span.arithmetic) == (info.spec.digest, arithmetic)
            and info.layers.covers(file.span.layers)
            and file.span.layers.covers(layers or file.span.layers)
        ]

    def _chain(
        self, engine: Engine, layers: LayerRange, wanted: Transcript, have: int = 0
    ) -> list[tuple[SpanFile, int]]:
        """Return the cache files to load for ``wanted``, each with the position at which its usable state ends."""
        find = disk.chain_to_snapshot if engine.info.snapshot_bytes else disk.chain_to_window
        return find(self._files_of(engine, layers), wanted, have)

    # --- loading ------------------------------------------------------------------------------------------------------

    def transcripts(self, engine: Engine) -> list[Transcript]:
        """Return the transcripts of the cache files that this engine can load."""
        return [file.span.transcript for file in self._files_of(engine)]

    def places(self, engine: Engine, wanted: Transcript) -> dict[LayerRange, int]:
        """Return how many positions of ``wanted`` are on disk, for each layer range."""
        ranges = {file.span.layers for file in self._files_of(engine)}
        chains = {layers: self._chain(engine, layers, wanted) for layers in ranges}
        return {layers: chain[-1][1] for layers, chain in chains.items() if chain}

    async def load(
        self,
        engine: Engine,
        layers: LayerRange,
        wanted: Transcript,
        *,
        have: int,
        restore: Callable[[SessionId, int], Awaitable[int]],
        alive: Callable[[], None],
    ) -> None:
        """Extend a session that has ``have`` positions with as much KV state as the disk has.

        On failure, the session keeps what was loaded so far. ``restore`` takes a source session and a target position,
        moves the loaded state into the session, and returns the position reached.
        """
        chain = self._chain(engine, layers, wanted, have)
        if not chain or chain[-1][1] - have < thresholds.APPEND_TOKENS // 4:
            return
        session, now = _session_of(engine), time.time()
        with trio.move_on_after(_STALL_TIMEOUT_S) as stalled, contextlib.suppress(MeshdError):
            async with self._loading:
                try:
                    for file, end in chain:
                        # Keep only the first ``have`` tokens that were loaded so far. Beyond them, the previous file
                        # may hold a different conversation with the same prefix.
                        await engine.begin_copy(
                            BeginCopy(session, file.span.layers, file.span.start, session, have, passing=True)
                        )
                        await self._read(engine, file, now, lambda: _note_progress(stalled, alive))
                        have = end
                        if engine.info.snapshot_bytes and file is not chain[-1][0]:
                            continue  # The KV data is unusable until the recurrent state is loaded too.
                        # Free the loaded data only if all of it was restored. Otherwise it ends in a partial block,
                        # which the next file completes.
                        if await restore(session, end) >= end:
                            engine.end_copy(session, keep=False)
                finally:
                    engine.end_copy(session, keep=False)

    async def _read(self, engine: Engine, file: SpanFile, now: float, advanced: Callable[[], None]) -> None:
        """Load a file's pieces into the engine, and delete the file if it is damaged. Raises MeshdError."""
        pieces, at = file.pieces(), file.span.start
        try:
            await trio.to_thread.run_sync(file.touch, now, limiter=self._disk, abandon_on_cancel=True)
            while piece := await trio.to_thread.run_sync(next, pieces, b"", limiter=self._disk, abandon_on_cancel=True):
                at = await engine.store(StorePiece(_session_of(engine), file.span.layers, at, piece))
                advanced()
        except (OSError, BadFrame, BadTensor) as error:
            await self._remove([file])
            raise BadTensor(f"{file.path.name} of the cache on disk is damaged or gone") from error

    # --- saving -------------------------------------------------------------------------------------------------------

    def note(self, unsaved: Unsaved, have: int) -> None:
        """Queue a finished session of ``have`` tokens to be saved to disk, if it is long enough.

        If the current settings exclude the session and its prefill was slow, add a warning that suggests
        ``--cache-disk-mb``.
        """
        if have < thresholds.SAVE_TOKENS or unsaved.transcript.foreign:
            return
        info = unsaved.engine.info
        instructions = unsaved.transcript.instructions // BLOCK_TOKENS * BLOCK_TOKENS
        has_question = unsaved.transcript.instructions < unsaved.transcript.prompt_len
        if self._only_system_prompts and instructions >= thresholds.SAVE_TOKENS and has_question:
            kept = unsaved.transcript.up_to(instructions)
            kept.mark(instructions)
            self._queue(replace(unsaved, transcript=kept))
        elif self._most_bytes and not self._only_system_prompts:
            self._queue(unsaved)
        elif (took_s := unsaved.transcript.prompt_len * info.prefill_s_per_token(unsaved.layers)) >= SUGGEST_CACHE_S:
            token_bytes = in_kv_type(info.spec, info.spec.kv_bytes_per_token_layer) * len(unsaved.layers)
            size_bytes = have * token_bytes + _snapshots_bytes(unsaved)
            size_mb = -(-4 * size_bytes // MB)
            self._warnings["proposal"] = (
                f"processing a prompt of {unsaved.transcript.prompt_len} tokens takes this device {took_s:.0f} s, "
                f"also after every restart; `--cache-disk-mb {size_mb}` keeps four of them on the disk"
            )

    def _queue(self, unsaved: Unsaved) -> None:
        """Queue a conversation for saving. It replaces its earlier turns and inherits their cache breakpoints."""
        for earlier in [each for each in self._waiting if each.is_continued_by(unsaved)]:
            unsaved.transcript.mark(*earlier.transcript.marks)
            self._waiting.remove(earlier)
        if len(self._waiting) < _MAX_QUEUED_SAVES:
            self._waiting.append(unsaved)
            self._noted.set()
        else:
            self._unsaved_count += 1
            self._warnings["queue"] = (
                f"conversations that were not written to the disk: {self._unsaved_count}. It is written only "
                f"between requests, and {_MAX_QUEUED_SAVES} were waiting for that. Their next turns queue them again"
            )

    def interrupt(self, engine: Engine) -> None:
        """Interrupt a save, because a new session may need its memory or the state being saved."""
        if self._saving is engine:
            self._saving = None
            engine.drop(_session_of(engine))

    async def _save_if_new(self, unsaved: Unsaved) -> bool:
        """Save the part of a conversation that is not on disk yet. Return False if a request interrupted it."""
        engine = unsaved.engine
        # A model can still be loaded after it was deleted from the store. Do not save its conversations.
        if self._is_of_deleted_model(engine.info.spec.digest, self._arithmetic(engine)):
            return True
        stale = [file for file in self._files if file.span.digest == engine.info.spec.digest]
        await self._remove([file for file in stale if file.span.arithmetic != self._arithmetic(engine)])
        now = time.time()
        await self._touch(self._files_of(engine, unsaved.layers), unsaved.transcript, now)
        saved = _reach(self._chain(engine, unsaved.layers, unsaved.transcript))
        has_grown = unsaved.transcript.end - saved >= thresholds.APPEND_TOKENS and not self._only_system_prompts
        is_wanted = self._pays.get(self._kind(engine), True) and self._may_keep(unsaved.transcript, self._keys())
        if not (is_wanted and (has_grown or self._unsaved_breakpoints(unsaved))):
            return True
        if not unsaved.may_continue():
            return False
        self._saving = engine
        try:
            with contextlib.suppress(MeshdError):  # The engine may have evicted the state or exited.
                end = min(await unsaved.reopen(_session_of(engine)), unsaved.transcript.end)
                await self._save(unsaved, saved, end, now)
        except OSError as error:
            self._warnings["write"] = f"nothing is added to the cache in {self._folder}: {error.strerror or error}"
        finally:
            gave_way = self._saving is None
            self._saving = None
            engine.drop(_session_of(engine))
        return unsaved.may_continue() and not gave_way

    def _kind(self, engine: Engine) -> str:
        return f"{self._arithmetic(engine)} {engine.info.spec.digest}"

    def _unsaved_breakpoints(self, unsaved: Unsaved) -> list[int]:
        """Return the token positions of the prompt cache breakpoints whose state cannot yet be restored from disk."""
        files = self._files_of(unsaved.engine, unsaved.layers)
        transcript = unsaved.transcript
        chain = disk.chain_for(files, transcript)
        spans = [(file.span.start, end) for file, end in chain if not file.span.windowless]
        held = {mark for mark in transcript.marks if any(start < mark <= end for start, end in spans)}
        if unsaved.engine.info.snapshot_bytes:
            held.intersection_update(disk.snapshots_for(files, transcript))
        return [mark for mark in transcript.marks if mark not in held]

    async def _touch(self, files: list[SpanFile], transcript: Transcript, now: float) -> None:
        """Mark a conversation's cache files as recently used, even if the request was served from memory.

        Files that can no longer be accessed are removed from the cache.
        """
        for file in files:
            if file.span.transcript.shared(transcript) >= min(file.span.start + 1, file.span.end):
                try:
                    await trio.to_thread.run_sync(file.touch, now, limiter=self._disk)
                except OSError:
                    await self._remove([file])

    async def _save(self, unsaved: Unsaved, saved: int, end: int, now: float) -> None:
        """Write a conversation's KV state to disk one file at a time, stopping early if a request arrives.

        The first ``saved`` positions can already be loaded from disk.
        """
        engine, layers = unsaved.engine, unsaved.layers
        kind = self._kind(engine)
        earlier = disk.chain_for(self._files_of(engine, layers), unsaved.transcript)
        if now >= self._day_began + _DAY_S:
            self._day_began, self._written_bytes = now, 0
        # Write only as much as fits in the cache. Otherwise saving the end of a long conversation would evict the files
        # for its beginning.
        free_bytes = self._most_bytes - sum(file.size_bytes for file, _ in earlier) - _snapshots_bytes(unsaved)
        if free_bytes <= 0 and not earlier:
            raise OSError(f"the recurrent layers of {engine.info.spec.name} alone need more than its size")
        too_few_bytes = self._too_few_bytes.get(kind, 0)
        for first, last in [*await _lacking_windows(unsaved, earlier, end), (_reach(earlier), end)]:
            start = first
            while start < last and free_bytes > too_few_bytes and unsaved.may_continue() and self._pays.get(kind, True):
                file = await self._write(unsaved, start, last, min(SPAN_BYTES, free_bytes), now)
                # Remember that this much free space was too small for a file. Otherwise every chat turn would write the
                # file again, only for it to be evicted.
                if start and file.size_bytes > free_bytes:
                    self._too_few_bytes[kind] = free_bytes
                start = file.span.end
                free_bytes -= file.size_bytes
                if kind not in self._pays:
                    self._pays[kind] = await self._measure(unsaved, file)
                await self._tidy()
        if engine.info.snapshot_bytes and self._pays.get(kind, True):
            end = unsaved.transcript.schedule.floor(min(start, end), BLOCK_TOKENS)
            fitting = (max(0, free_bytes) + _snapshots_bytes(unsaved)) // engine.info.snapshot_bytes
            for position in (await self._lacking_snapshots(unsaved, saved, end))[:fitting]:
                if unsaved.may_continue():
                    await self._write_snapshot(unsaved, position, now)

    async def _lacking_snapshots(self, unsaved: Unsaved, saved: int, end: int) -> list[int]:
        """Return the positions up to ``end`` at which recurrent state should be saved, latest first."""
        engine = unsaved.engine
        latest = partial(snapshot_position, engine, _session_of(engine), unsaved.layers)
        positions = {mark for mark in marks_up_to(unsaved.transcript.marks, end) if await latest(mark) == mark}
        last = await latest(end)
        before = await latest(max(0, last - _USER_MESSAGE_TOKENS))
        if before - saved >= thresholds.SAVE_TOKENS and not positions:
            positions.add(before)
        if last - saved >= thresholds.APPEND_TOKENS:
            positions.add(last)
            # A chat's next turn may diverge within the prompt's last few tokens. Other requests never reuse a response,
            # which a state includes if it was replicated to this node.
            may_diverge_earlier = unsaved.transcript.chat or last >= unsaved.transcript.prompt_len
            turn = await latest(min(last, turn_breakpoint(unsaved.transcript.prompt_len)))
            if may_diverge_earlier and turn > saved and not self._only_system_prompts:
                positions.add(turn)
        held = disk.snapshots_for(self._files_of(engine, unsaved.layers), unsaved.transcript)
        return sorted(positions - held.keys(), reverse=True)

    async def _write(self, unsaved: Unsaved, start: int, end: int, most_bytes: int, now: float) -> SpanFile:
        """Write one cache file with the KV state from position ``start`` up to at most ``end``.

        A file includes the sliding-window layers either for all of its tokens or for none.
        """
        engine, layers, at = unsaved.engine, unsaved.layers, start
        windowless = False
        with await self._new_file() as writer:
            while at < end:
                made = await engine.export(Export(_session_of(engine), layers, layers, at, end, PIECE_BYTES))
                if writer.pieces and made.windowless != windowless:
                    break
                await trio.to_thread.run_sync(writer.add, made.piece, limiter=self._disk)
                at = made.end
                windowless = made.windowless
                # End on a block boundary, so that the file can be restored on its own.
                if writer.size_bytes + 2 * PIECE_BYTES > most_bytes:
                    end = min(end, at + -at % BLOCK_TOKENS)
            return await self._finish(writer, unsaved, start, at, now, windowless=windowless)

    async def _write_snapshot(self, unsaved: Unsaved, position: int, now: float) -> None:
        engine, layers = unsaved.engine, unsaved.layers
        with await self._new_file() as writer:

            async def add(piece: bytes, _at: int) -> None:
                await trio.to_thread.run_sync(writer.add, piece, limiter=self._disk)

            at = await export_snapshot(engine, _session_of(engine), layers, layers, add, position=position)
            await self._finish(writer, unsaved, at, at, now)

    async def _new_file(self) -> SpanWriter:
        if self._written_bytes >= DAILY_WRITES * self._most_bytes:
            raise OSError(f"{self._written_bytes // MB} MB were written within a day, which is its limit")
        return await trio.to_thread.run_sync(SpanWriter, self._folder, limiter=self._disk)

    async def _finish(
        self, writer: SpanWriter, unsaved: Unsaved, start: int, end: int, now: float, *, windowless: bool = False
    ) -> SpanFile:
        facts = unsaved.engine.info.spec.digest, self._arithmetic(unsaved.engine), unsaved.layers
        span = Span(*facts, unsaved.transcript, start, end, writer.pieces, windowless)
        file = await trio.to_thread.run_sync(writer.finish, span, now, limiter=self._disk)
        self._written_bytes += file.size_bytes
        self._files.append(file)
        self._warnings.pop("write", None)
        return file

    async def _measure(self, unsaved: Unsaved, file: SpanFile) -> bool:
        """Return whether reading this file is much faster than recomputing it, and delete the file if not."""
        began = trio.current_time()
        await trio.to_thread.run_sync(lambda: sum(map(len, file.pieces())), limiter=self._disk)
        reading_s = trio.current_time() - began
        computing_s = (file.span.end - file.span.start) * unsaved.engine.info.prefill_s_per_token(unsaved.layers)
        if reading_s * MIN_SPEEDUP <= computing_s:
            return True
        name = unsaved.engine.info.spec.name
        self._warnings[name] = (
            f"conversations with {name} are not kept on the disk: reading them back takes {reading_s:.2f} s where computing"
            f" takes {computing_s:.2f} s"
        )
        await self._remove([file])
        return False


async def _lacking_windows(unsaved: Unsaved, chain: list[tuple[SpanFile, int]], have: int) -> list[tuple[int, int]]:
    """Return the position ranges whose sliding-window state is in memory but missing from ``chain``.

    ``have`` is the length of the temporary session. Each range ends at a cache breakpoint, or where this conversation
    diverges from an earlier one.
    """
    engine = unsaved.engine

    async def has_window(position: int) -> bool:
        ask = Export(_session_of(engine), unsaved.layers, unsaved.layers, position, position + 1, 0)
        return position < have and not (await engine.export(ask)).windowless

    stretches = []
    start = 0
    for file, end in chain:
        marks = [mark for mark in unsaved.transcript.marks if start < mark < end]
        for first, last in pairwise((start, *marks, end)) if file.span.windowless else ():
            at = last
            while at > first and await has_window(max(first, at - BLOCK_TOKENS)):
                at = max(first, at - BLOCK_TOKENS)
            stretches.append((at, min(last, have)))
        start = end
    return stretches


def _auto_bytes(folder: Path) -> int:
    """Return the default cache size in bytes. Raises OSError."""
    return min(AUTO_BYTES, shutil.disk_usage(folder if folder.exists() else folder.parent).total // _AUTO_DISK_DIVISOR)


def _session_of(engine: Engine) -> SessionId:
    """Return the engine session id that is used to save and load all of a model's cache files.

    Using one id lets the engine combine chunks of KV state from different files.
    """
    return SessionId(hashlib.sha256(f"disk {engine.info.spec.digest}".encode()).hexdigest()[:32])


def _reach(chain: list[tuple[SpanFile, int]]) -> int:
    return chain[-1][1] if chain else 0


def _snapshots_bytes(unsaved: Unsaved) -> int:
    """Return the bytes that one save sets aside for recurrent states."""
    return 2 * unsaved.engine.info.snapshot_bytes


def _note_progress(stalled: trio.CancelScope, alive: Callable[[], None]) -> None:
    stalled.deadline = trio.current_time() + _STALL_TIMEOUT_S
    alive()
