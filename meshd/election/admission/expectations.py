"""Obtains a model's qspec, the reference outputs that admission probes are compared with.

No peer can be verified without one, except for the synthetic test model, whose outputs are computed.

1. The qspec is normally stored with the model: `meshd pull` records it, and a fetch from peers includes it.
2. If it is missing, it is requested from peers. They hold the mesh key, so only its shape and model are checked.
3. If no peer has it or is recording it, this node records it (`trial_run.py`), provided that it has the engine and the
   whole model. An on-demand pull of a large model defers recording to this step.

These steps repeat while the qspec is missing. Meanwhile, the node's advertisement and warnings report what prevents the
trial run.

An outdated qspec (``dated`` in `models/formats/qspec.py`) may reject correct nodes. It is replaced by steps 2 and 3:
immediately if its prompts lack a BOS token that the model needs, and otherwise when a probe fails. It stays in use
until then.

Raises ModelNotFound or ModelRefused, naming what is missing and where to get it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.election.admission.qspec import Expected, GoldenPrompt, RecordedModel, SyntheticReference
from meshd.election.admission.trial_run import TrialRun
from meshd.errors import MeshdError, ModelNotFound, ModelRefused, StoreFull
from meshd.inference.served import ServedModel
from meshd.inference.tolerance import Noise
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.qspec import QspecFile
from meshd.models.storage import trial_verdict
from meshd.models.storage.store import ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.vocabulary import LayerRange, ModelSpec, NoTrial, stored_name

# Peers are asked for the reference outputs at most this often.
FETCH_RETRY_S: Final = 5.0
# A background task looks for missing or replaced reference outputs at this interval.
RECHECK_S: Final = 10.0
# The recording of reference outputs (the trial run) counts as stalled after this long without progress. The limit is
# long because the recording gets little CPU time while its device serves requests.
TRIAL_STALL_S: Final = 900.0
# A caller that waits for a trial run checks its progress at this interval.
_POLL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class _LoadedQspec:
    """The reference outputs (qspec) that are currently in use, together with the file that they came from."""

    file: QspecFile
    expected: RecordedModel
    lacks_begin_token: bool


class Expectations:
    """Finds, fetches or records a model's reference outputs (qspec), against which nodes are verified.

    It implements `admission.prober.ExpectationSource`. ``bring_qspec`` downloads a peer's qspec into the store.
    ``peers_trial`` returns the progress (0..1) of another node that is recording one, or None.
    """

    def __init__(
        self,
        store: ModelStore,
        served: ServedModel,
        bring_qspec: Callable[[str], Awaitable[None]],
        log: Callable[[str], None],
        peers_trial: Callable[[], float | None] = lambda: None,
        *,
        peer_waits: Callable[[], bool] = lambda: False,
    ) -> None:
        self._store = store
        self._served = served
        self._bring_qspec = bring_qspec
        self._log = log
        # Only one set of reference outputs is cached, because an instance serves one model at a time.
        self._known: _LoadedQspec | None = None
        self._peers_trial = peers_trial
        self._trial = TrialRun(store, served, log, self._publish_obstacle, peer_waits)
        # This holds a peer's latest progress in recording the reference outputs, and the time at which that value was
        # first seen.
        self._peer_progress: tuple[float | None, float] = (None, 0.0)
        self._digest = ""
        self._was_needed = trio.Event()
        self._is_missing = True
        self._fetch_error: MeshdError | None = None
        self._renew, self._to_renew = trio.open_memory_channel[str](1)
        self._finding = trio.Lock()
        self._not_renewed: set[str] = set()
        self._ask_from: dict[str, float] = {}

    async def __call__(self, digest: str) -> Expected:
        served = self._served.local
        if served is not None and served.spec.digest == digest and served.rehearsal is not None:
            return SyntheticReference(served.rehearsal.num_layers, served.rehearsal.seed)
        self._digest = digest
        self._was_needed.set()
        known = self._known
        if known is None or known.file.digest != digest or await in_store_thread(known.file.is_replaced):
            # The lock stops a concurrent caller from reporting the reference outputs as missing before their recording
            # has been started.
            async with self._finding:
                try:
                    known = await self._find(digest)
                    self._known = known
                    self._is_missing = False
                finally:
                    self._publish_obstacle()
        if known.lacks_begin_token:
            self.doubt()
        return known.expected

    @property
    def records_here(self) -> bool:
        """Whether this node is currently recording the model's reference outputs in a trial run."""
        return self._served.trial is not None

    @property
    def refusal(self) -> str:
        """The reason why the model was rejected while this node recorded its reference outputs, or an empty string."""
        return self._trial.refusal

    @property
    def warnings(self) -> list[str]:
        """The reasons why the model cannot currently be verified, for ``/status``."""
        obstacle = self._obstacle()
        return [obstacle[1]] if obstacle else []

    async def await_trial(self, progress: Callable[[float], None] = lambda _share: None) -> bool:
        """Wait for the trial run that records the missing reference outputs (qspec), as long as it makes progress.

        ``progress`` is called with the completed fraction. Return whether a trial run ended during the wait,
        successfully or not.
        """
        stalls_at = trio.current_time() + TRIAL_STALL_S
        furthest = -1.0
        while self._is_missing and (share := self._trial_share()) is not None and trio.current_time() < stalls_at:
            if share > furthest:
                furthest = share
                stalls_at = trio.current_time() + TRIAL_STALL_S
                progress(share)
            await trio.sleep(_POLL_S)
        if furthest < 0:
            return False
        self.ask_again()
        return self._trial_share() is None

    def ask_again(self) -> None:
        """Clear the backoff, so that the next lookup queries the peers immediately."""
        self._ask_from.clear()

    def gate(self, layers: LayerRange) -> float:
        """Return the relative error that the reference outputs allow for ``layers``, or 0 if they specify no tolerance."""
        return (self._known.expected.gate(layers) if self._known else None) or 0.0

    def doubt(self) -> None:
        """Replace the reference outputs (qspec) in the background if an older version recorded them.

        This is called when outdated reference outputs may be making correct nodes fail verification.
        """
        if self._known is not None and self._known.file.dated:
            with contextlib.suppress(trio.WouldBlock):
                self._renew.send_nowait(self._known.file.digest)

    def forget(self) -> None:
        """Discard the cached reference outputs (qspec), so that the next call looks them up again."""
        self._known = None
        self._trial.forget()

    async def run(self) -> None:
        """Record missing reference outputs (qspecs) and replace outdated ones, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._trial.run)
            nursery.start_soon(self._keep_seeking)
            async for digest in self._to_renew:
                await self._replace(digest)
                await trio.sleep(FETCH_RETRY_S)

    async def _keep_seeking(self) -> None:
        """Look up the reference outputs periodically, starting when they are first needed.

        Polling is necessary because disks, imported files and peers change without notification.
        """
        await self._was_needed.wait()
        while True:
            await trio.sleep(RECHECK_S)
            if self._trial_share() is None:
                with contextlib.suppress(MeshdError, OSError):  # The `warnings` property reports the cause.
                    await self(self._digest)
            self._publish_obstacle()

    def _obstacle(self) -> tuple[NoTrial, str] | None:
        """Return a code and a warning that explain why the reference outputs (qspec) are missing.

        Return None if they are present or being recorded.
        """
        if not self._is_missing or self._served.spec is None:
            return None
        name = stored_name(self._served.spec.name)
        if self.refusal:
            return NoTrial.REFUSED, f"{name} has failed its trial run: {self.refusal}; `meshd qspec {name}` repeats it"
        if failure := self._trial.failure:
            code = NoTrial.DISK_FULL if isinstance(failure, StoreFull) else NoTrial.ERROR
            return code, f"{name} is not verified, and its trial run will be retried: {failure.message}"
        error = self._fetch_error
        is_coming = self._trial.is_possible or self._trial_share() is not None
        # Reference outputs were loaded earlier, and their files have since been deleted.
        was_proven = self._known is not None
        if error is None or is_coming or was_proven:
            return None
        if isinstance(error, StoreFull):
            return (
                NoTrial.DISK_FULL,
                f"{name} is not verified, because its reference outputs (qspec) cannot be stored: {error.message}",
            )
        cause = "a trial run needs a device with the whole model and its engine"
        return NoTrial.INCOMPLETE, f"{name} is not verified: {error.message}; {cause}"

    def _publish_obstacle(self) -> None:
        obstacle = self._obstacle()
        self._served.note_no_trial(obstacle[0].value if obstacle else "")

    def _peer_share(self) -> float | None:
        """Return a peer's progress (0..1) in recording the reference outputs, or None if none is recording or it has stalled."""
        share = self._peers_trial()
        now = trio.current_time()
        if share != self._peer_progress[0]:
            self._peer_progress = (share, now)
        return share if now - self._peer_progress[1] < TRIAL_STALL_S else None

    def _trial_share(self) -> float | None:
        shares = self._served.trial, self._peer_share()
        return max((share for share in shares if share is not None), default=None)

    async def _find(self, digest: str) -> _LoadedQspec:
        try:
            return await in_store_thread(self._read, digest)
        except ModelRefused as error:
            missing = error
        self._is_missing = True
        await self._trial.refresh(digest)
        now = trio.current_time()
        if now < self._ask_from.get(digest, now):
            raise self._missing_qspec_error(missing.message)
        self._ask_from[digest] = now + FETCH_RETRY_S
        try:
            await self._bring_qspec(digest)
        except MeshdError as error:
            self._fetch_error = error
            self._ensure_recording()
            raise self._missing_qspec_error(f"{missing.message}; {error.message}") from error
        self._fetch_error = None
        await self._trial.cancel()
        return await trio.to_thread.run_sync(self._read, digest)

    def _missing_qspec_error(self, why: str) -> ModelNotFound:
        return ModelNotFound(why if self._trial_share() is None else "the model's trial run is under way")

    async def _replace(self, digest: str) -> None:
        try:
            if (await trio.to_thread.run_sync(self._read, digest)).file.dated:
                await self._bring_qspec(digest)
                self._log("a peer's reference outputs (qspec) replace those that an earlier version recorded")
        except MeshdError:
            await self._trial.refresh(digest)
            if not self._ensure_recording() and digest not in self._not_renewed:
                self._not_renewed.add(digest)
                self._log(
                    "the file of reference outputs (qspec) is from an earlier version, and stays in use "
                    "until a peer has a new one: only a device with the whole model can record it "
                    "(`meshd pull`, then `meshd qspec`)"
                )

    def _ensure_recording(self) -> bool:
        """Start recording the reference outputs, unless a peer is already doing so.

        Return False if no peer is recording them and this node cannot.
        """
        if self._peer_share() is not None:
            return True
        self._trial.begin()
        return self._trial.is_possible

    def _read(self, digest: str) -> _LoadedQspec:
        stored = self._store.by_digest(digest)
        if stored is None:
            raise ModelRefused(f"no qspec: model {digest[:16]} is not in the store")
        if not stored.qspec.is_file():
            raise ModelRefused(f"{stored.name} has no qspec here ('meshd qspec {stored.name}' records it)")
        file = QspecFile(stored.qspec, stored.manifest.spec)
        if not file.dated:
            # A saved failure to record the reference outputs is obsolete once those outputs exist.
            with contextlib.suppress(OSError):
                trial_verdict.clear(stored.path)
        lacks_begin_token = file.dated and read_json(stored.path / "tokenizer_config.json").get("add_bos_token") is True
        return _LoadedQspec(file, _expected(file), lacks_begin_token)


def recorded_model(path: Path, spec: ModelSpec) -> RecordedModel:
    """Load a model's reference outputs from the qspec file at ``path``. Raises ModelRefused."""
    return _expected(QspecFile(path, spec))


def _expected(qspec: QspecFile) -> RecordedModel:
    golden = [GoldenPrompt(each.ids, each.argmax, each.margin, qspec.dated) for each in qspec.golden]
    noise = Noise(*qspec.noise, qspec.dated, qspec.later_drift) if qspec.noise else None
    spec = qspec.spec
    return RecordedModel(golden, qspec.rows, hidden_size=spec.hidden_size, num_layers=spec.num_layers, noise=noise)
