"""Where a node's qspec comes from. No peer is judged without one, except for the rehearsal model, whose results are computed.

1. It is normally stored with the model: `meshd pull` records it, and a fetch from neighbours includes it.
2. If it is missing, it is requested from neighbours. They hold the mesh key, so only its shape and model are checked.
3. If they have none and none is recording it, this node does (`trial_run.py`), provided that the engine and the whole model
   are here. A pull for an answer leaves a large model's qspec to that.

A *dated* qspec (`models/formats/qspec.py`) may reject honest nodes. It is replaced in the same two ways, at once if its prompts
lack a begin token that the model needs, and else when a probe fails. Until then it is used.

Errors: ModelNotFound, ModelRefused, naming what is missing and where to get it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.election.admission.qspec import Expected, GoldenPrompt, RecordedModel, RehearsalModel
from meshd.election.admission.trial_run import TrialRun
from meshd.errors import MeshdError, ModelNotFound, ModelRefused
from meshd.inference.engines import engine_of
from meshd.inference.served import ServedModel
from meshd.inference.tolerance import Noise
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.qspec import QspecFile
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange, ModelSpec

ASK_AGAIN_S: Final = 5.0
TRIAL_STALL_S: Final = 900.0  # without progress; a trial run gets little time while its device answers
_POLL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class _Known:
    """The stored qspec that is in use."""

    file: QspecFile
    expected: RecordedModel
    lacks_begin_token: bool


class Expectations:
    """Finds, fetches or records the reference outputs for probes (`admission.prober.ExpectationSource`).

    ``bring_qspec`` puts a neighbour's qspec beside the stored model. ``peers_trial`` returns the share that is done of another
    node's trial run, or None.
    """

    def __init__(
        self,
        store: ModelStore,
        served: ServedModel,
        bring_qspec: Callable[[str], Awaitable[None]],
        log: Callable[[str], None],
        peers_trial: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._store = store
        self._served = served
        self._bring_qspec = bring_qspec
        self._log = log
        self._known: _Known | None = None  # one model is served at a time
        self._peers_trial = peers_trial
        self._trial = TrialRun(store, served, log)
        self._renew, self._to_renew = trio.open_memory_channel[str](1)
        self._finding = trio.Lock()
        self._not_renewed: set[str] = set()
        self._ask_from: dict[str, float] = {}

    async def __call__(self, digest: str) -> Expected:
        served = self._served.local
        if served is not None and served.spec.digest == digest and served.rehearsal is not None:
            return RehearsalModel(served.rehearsal.num_layers, served.rehearsal.seed)
        known = self._known
        if known is None or known.file.digest != digest or await trio.to_thread.run_sync(known.file.is_replaced):
            async with self._finding:  # so that no caller learns of a lack before the trial run has begun
                known = self._known = await self._find(digest)
        if known.lacks_begin_token:
            self.doubt()
        return known.expected

    @property
    def records_here(self) -> bool:
        """Whether this node's own trial run is under way."""
        return self._served.trial is not None

    @property
    def refusal(self) -> str:
        """Why the model has failed this node's trial run; "" if it has not."""
        return self._trial.refusal

    async def await_trial(self, progress: Callable[[float], None] = lambda _share: None) -> None:
        """Wait while the qspec is missing, and a trial run that makes it advances. ``progress`` gets its share."""
        stalls_at = trio.current_time() + TRIAL_STALL_S
        furthest = -1.0
        while self._known is None and (share := self._trial_share()) is not None and trio.current_time() < stalls_at:
            if share > furthest:
                furthest = share
                stalls_at = trio.current_time() + TRIAL_STALL_S
                progress(share)
            await trio.sleep(_POLL_S)
        if furthest >= 0:
            self.ask_again()

    def ask_again(self) -> None:
        """Let the next call ask the neighbours at once."""
        self._ask_from.clear()

    def gate(self, layers: LayerRange) -> float:
        """Return the relative error that the current qspec tolerates for ``layers``; 0 if it sets none."""
        return (self._known.expected.gate(layers) if self._known else None) or 0.0

    def doubt(self) -> None:
        """Take note that the qspec may be at fault. If it is dated, it is replaced in the background."""
        if self._known is not None and self._known.file.dated:
            with contextlib.suppress(trio.WouldBlock):
                self._renew.send_nowait(self._known.file.digest)

    def forget(self) -> None:
        """Look for the qspec afresh at the next call."""
        self._known = None
        self._trial.forget()

    async def run(self) -> None:
        """Record and replace qspecs, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._trial.run)
            async for digest in self._to_renew:
                await self._replace(digest)
                await trio.sleep(ASK_AGAIN_S)

    def _trial_share(self) -> float | None:
        shares = self._served.trial, self._peers_trial()
        return max((share for share in shares if share is not None), default=None)

    async def _find(self, digest: str) -> _Known:
        try:
            return await trio.to_thread.run_sync(self._read, digest)
        except ModelRefused as error:
            missing = error
        now = trio.current_time()
        if now < self._ask_from.get(digest, now):
            raise self._lack(missing.message)
        self._ask_from[digest] = now + ASK_AGAIN_S
        try:
            await self._bring_qspec(digest)
        except MeshdError as error:
            await self._have_recorded(digest)
            raise self._lack(f"{missing.message}; {error.message}") from error
        self._trial.cancel()
        return await trio.to_thread.run_sync(self._read, digest)

    def _lack(self, why: str) -> ModelNotFound:
        return ModelNotFound(why if self._trial_share() is None else "the model's trial run is under way")

    async def _replace(self, digest: str) -> None:
        try:
            if (await trio.to_thread.run_sync(self._read, digest)).file.dated:
                await self._bring_qspec(digest)
                self._log("a neighbour's qspec replaces the one that an earlier version recorded")
        except MeshdError:
            if not await self._have_recorded(digest) and digest not in self._not_renewed:
                self._not_renewed.add(digest)
                self._log(
                    "the qspec is of an earlier version, and stays in use until a neighbour has a new one: "
                    "only a device with the whole model can record it (`meshd pull`, then `meshd qspec`)"
                )

    async def _have_recorded(self, digest: str) -> bool:
        """Begin the trial run, unless a peer's is under way. False if no qspec can be made."""
        if self._peers_trial() is not None:
            return True
        stored = await trio.to_thread.run_sync(self._whole, digest)
        if stored is not None:
            self._trial.begin(stored)
        return stored is not None

    def _whole(self, digest: str) -> StoredModel | None:
        """The stored model, if all of it is here and there is an engine to run it."""
        with contextlib.suppress(MeshdError):  # damaged files are repaired elsewhere
            stored = self._store.by_digest(digest)
            if stored and engine_of(stored.spec.dtype).installed and stored.open().held() == (stored.spec.whole,):
                return stored
        return None

    def _read(self, digest: str) -> _Known:
        stored = self._store.by_digest(digest)
        if stored is None:
            raise ModelRefused(f"no qspec: model {digest[:16]} is not in the store")
        if not stored.qspec.is_file():
            raise ModelRefused(f"{stored.name} has no qspec here ('meshd qspec {stored.name}' records it)")
        file = QspecFile(stored.qspec, stored.manifest.spec)
        lacks_begin_token = file.dated and read_json(stored.path / "tokenizer_config.json").get("add_bos_token") is True
        return _Known(file, _expected(file), lacks_begin_token)


def recorded_model(path: Path, spec: ModelSpec) -> RecordedModel:
    """Load the qspec at ``path``. Raises ModelRefused."""
    return _expected(QspecFile(path, spec))


def _expected(qspec: QspecFile) -> RecordedModel:
    golden = [GoldenPrompt(each.ids, each.argmax, each.margin, qspec.dated) for each in qspec.golden]
    noise = Noise(*qspec.noise, qspec.dated, qspec.later_drift) if qspec.noise else None
    spec = qspec.spec
    return RecordedModel(golden, qspec.rows, hidden_size=spec.hidden_size, num_layers=spec.num_layers, noise=noise)
