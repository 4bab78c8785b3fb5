"""The trial run, which records a model's missing qspec (reference outputs) in a child process.

The recorder runs at normal priority if a node cannot serve without its result, and otherwise in the background. The
node advertises the progress (`Offer.trial`), so that peers wait for the result instead of recording their own.

If the model is at fault, that verdict is saved (`trial_verdict.py`). Any other failure is retried while the qspec is
missing. Between retries no trial run is advertised, so that another node can take over.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import LocalError, MeshdError, ModelRefused, StoreFull
from meshd.inference.engines import engine_of, missing_architecture
from meshd.inference.llama_engine.location import chosen_folder
from meshd.inference.served import ServedModel
from meshd.models.formats.qspec import DISK_FULL, REFUSED
from meshd.models.storage import trial_verdict
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.storage.store_thread import in_store_thread
from meshd.models.trial_launcher import TrialJob, run_trial
from meshd.system.job_lines import JobLine
from meshd.system.jobs import JobResult

# Successive attempts to record the reference outputs are separated by these delays. The last value applies to all
# further attempts.
PAUSES_S: Final = (5.0, 30.0, 60.0, 120.0, 300.0)
# If the disk was full, the retry delay is capped at this value, because such an attempt fails quickly and costs little.
DISK_FULL_PAUSE_S: Final = 20.0


@dataclass(slots=True)
class _Candidate:
    """A stored model whose reference outputs this node can record, and the results of the attempts so far.

    ``stamp`` changes when the model is imported again.
    """

    model: StoredModel
    stamp: str
    refusal: str
    failure: MeshdError | None = None
    attempts: int = 0
    retry_at: float = 0.0
    furthest_percent: int = 0


class TrialRun:
    """Runs the served model once to record its reference outputs (qspec).

    Run it in a nursery. ``on_change`` is called when `refusal` or `failure` changes. ``peer_waits`` returns whether
    another node needs the result to verify its layers.
    """

    def __init__(
        self,
        store: ModelStore,
        served: ServedModel,
        log: Callable[[str], None],
        on_change: Callable[[], None],
        peer_waits: Callable[[], bool],
    ) -> None:
        self._store = store
        self._served = served
        self._log = log
        self._on_change = on_change
        self._peer_waits = peer_waits
        self._order, self._orders = trio.open_memory_channel[_Candidate](1)
        self._candidate: _Candidate | None = None
        self._scope = trio.CancelScope()

    @property
    def is_possible(self) -> bool:
        """Whether this node had the whole model and its engine at the last `refresh`."""
        return self._candidate is not None

    @property
    def refusal(self) -> str:
        """The reason why the model itself was rejected while its reference outputs were being recorded, or ""."""
        return self._candidate.refusal if self._candidate else ""

    @property
    def failure(self) -> MeshdError | None:
        """The last retryable error. It is cleared when a retry gets further than the earlier attempts."""
        return self._candidate.failure if self._candidate else None

    async def refresh(self, digest: str) -> None:
        """Read the model's state from the store. Earlier outcomes are forgotten if its files have been written again."""
        found = await in_store_thread(self._read_candidate, digest)
        known = self._candidate
        if found is None or known is None or found.stamp != known.stamp:
            self._candidate = found
        elif known.refusal and not found.refusal:
            await self._save_verdict(known)

    def begin(self) -> None:
        """Start recording the reference outputs, if this node is able to and any retry delay has passed."""
        candidate = self._candidate
        if candidate is None or candidate.refusal or self._served.trial is not None:
            return
        if trio.current_time() >= candidate.retry_at:
            self._scope = trio.CancelScope()
            self._order.send_nowait(candidate)
            self._served.note_trial(0.0)

    async def cancel(self) -> None:
        """Stop the recording and delete its temporary file, because the reference outputs were obtained elsewhere."""
        if self._candidate is not None:
            await trio.to_thread.run_sync(self._store.finish_qspec_draft, self._candidate.model.manifest.spec)
        self._scope.cancel()

    def forget(self) -> None:
        """Discard the results of earlier attempts, so that a new recording can start without a retry delay."""
        self._candidate = None

    async def run(self) -> None:
        """Run the recordings that `begin` queues, until cancelled."""
        async for candidate in self._orders:
            try:
                with self._scope:
                    await self._attempt(candidate)
                    # Make the first retry while the recording is still advertised, so that peers keep waiting instead
                    # of starting their own.
                    if candidate.failure and candidate.attempts == 1:
                        await trio.sleep_until(candidate.retry_at)
                        await self._attempt(candidate)
            finally:
                self._served.note_trial(None)

    def _read_candidate(self, digest: str) -> _Candidate | None:
        with contextlib.suppress(MeshdError, OSError):  # Corrupt files are repaired and reported elsewhere.
            stored = self._store.by_digest(digest)
            if stored and engine_of(stored.spec.dtype).installed and stored.open().held() == (stored.spec.whole,):
                if missing_architecture(stored.architecture, stored.needs_llama):
                    return None
                stamp = trial_verdict.stamp_of(stored, chosen_folder())
                return _Candidate(stored, stamp, trial_verdict.read(stored.path, stamp))
        return None

    async def _save_verdict(self, candidate: _Candidate) -> None:
        with contextlib.suppress(OSError, MeshdError):  # Each `refresh` retries the save.
            await in_store_thread(trial_verdict.save, candidate.model.path, candidate.stamp, candidate.refusal)

    async def _attempt(self, candidate: _Candidate) -> None:
        """Make one attempt to record the model's reference outputs, and store the outcome in ``candidate``."""
        if not candidate.attempts:
            self._log(f"no node has current reference outputs (qspec) for {candidate.model.name}: its trial run begins")
        try:
            await self._record(candidate.model)
        except MeshdError as error:
            await self._note_error(candidate, error)
        else:
            candidate.failure = None
            self._log("the reference outputs (qspec) are recorded")
        pause_s = PAUSES_S[min(candidate.attempts, len(PAUSES_S) - 1)]
        if isinstance(candidate.failure, StoreFull):
            pause_s = min(pause_s, DISK_FULL_PAUSE_S)
        candidate.attempts += 1
        candidate.retry_at = trio.current_time() + pause_s
        self._on_change()

    async def _note_error(self, candidate: _Candidate, error: MeshdError) -> None:
        await self.refresh(candidate.model.spec.digest)
        if self._candidate is not candidate:
            self._log(
                f"the trial run has stopped, because the files of {candidate.model.name} are gone or have changed"
            )
            return
        if candidate.failure is None or candidate.failure.message != error.message:
            self._log(f"no qspec: {error.message}")
        if isinstance(error, ModelRefused):
            candidate.failure = None
            candidate.refusal = error.message
            await self._save_verdict(candidate)
        else:
            candidate.failure = error

    async def _record(self, model: StoredModel) -> None:
        """Record the reference outputs in a child process, resuming any interrupted recording. Raises MeshdError."""
        holding = contextlib.ExitStack()
        try:
            draft = await trio.to_thread.run_sync(holding.enter_context, self._store.qspec_draft(model.manifest.spec))
            done = await run_trial(
                TrialJob(model.path, draft), self._served.background, self._on_line, self._is_awaited
            )
            if not done.status or _blames_model(done):
                await trio.to_thread.run_sync(self._store.finish_qspec_draft, model.manifest.spec)
        except OSError as error:  # For example, the system may be out of memory or file descriptors.
            raise LocalError(error.strerror or str(error)) from error
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(holding.close)
        if done.status == DISK_FULL:
            raise StoreFull(done.last_words)
        if _blames_model(done):
            raise ModelRefused(done.last_words)
        if done.status:
            raise LocalError(f"the trial run has ended with {done.status}: {done.last_words}")

    def _is_awaited(self) -> bool:
        """Return whether a node cannot serve without the result. This node can if it holds all layers."""
        spec = self._served.spec
        stage = self._served.stage
        layers = stage.layers or (stage.loading and stage.loading.layers)
        answers_alone = spec is not None and layers == spec.whole
        return not answers_alone or self._peer_waits()

    def _on_line(self, line: JobLine) -> None:
        if not line.stage:
            return
        self._served.note_trial(max(line.percent / 100, self._served.trial or 0.0))
        if self._candidate is not None and line.percent > self._candidate.furthest_percent:
            self._candidate.furthest_percent = line.percent
            self._candidate.failure = None
            self._on_change()


def _blames_model(done: JobResult) -> bool:
    """Return whether the recorder failed because it rejected the model.

    The exit status is not enough, because a Python startup failure and a killed process on Windows give the same one.
    """
    last_line = JobLine.read(done.said.strip().rpartition("\n")[2])
    gives_reason = bool(last_line.text) and not last_line.stage
    return done.status == REFUSED and gives_reason and "Traceback (most recent call last)" not in done.said
