"""The admission service: proves this node's own stage, probes the stages of its peers, and answers their probes.

It gives the roster its verdicts, and probes whenever the roster changes.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.directory import Roster
from meshd.election.admission.book import VerdictBook
from meshd.election.admission.probe_server import ProbeServer
from meshd.election.admission.prober import Prober
from meshd.election.admission.qspec import Expected, GoldenPrompt, RecordedModel, RehearsalModel
from meshd.election.admission.self_check import ProvingLoader
from meshd.election.admission.spot_check import SpotChecker, spot_rows
from meshd.errors import MeshdError, ModelNotFound, ModelRefused
from meshd.eventlog import Event, EventLog
from meshd.inference.engines import engine_of
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.inference.tolerance import Noise
from meshd.links.interface import Links, Message, Stream
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.qspec import QspecFile, qspec_bytes
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store import ModelStore
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.vocabulary import LayerRange, ModelSpec, NodeId, Route, slowest_s

# --- where the qspec comes from ---------------------------------------------------------------------------------------
# No peer is judged without one, except for the rehearsal model, whose results are computed.
#
# 1. It is normally stored with the model: `meshd pull` records it, and a fetch from neighbours includes it.
# 2. If it is missing (pulled without an engine), it is requested from neighbours. They hold the mesh key, so only its shape and
#    model are checked.
# 3. If they have none, a child process records it, provided that the engine and the whole model are here.
#
# A *dated* qspec (`models/formats/qspec.py`) may reject honest nodes. It is replaced in the same two ways, at once if its prompts
# lack a begin token that the model needs, and else when a probe fails. Until then it is used.
#
# Errors: ModelNotFound, ModelRefused, naming what is missing and where to get it.

ASK_AGAIN_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class _Known:
    """The stored qspec that is in use."""

    file: QspecFile
    expected: RecordedModel
    lacks_begin_token: bool


class Expectations:
    """Finds, fetches or records the reference outputs for probes (`admission.prober.ExpectationSource`).

    ``bring_qspec`` puts a neighbour's qspec beside the stored model.
    """

    def __init__(
        self,
        store: ModelStore,
        served: ServedModel,
        bring_qspec: Callable[[str], Awaitable[None]],
        log: Callable[[str], None],
    ) -> None:
        self._store = store
        self._served = served
        self._bring_qspec = bring_qspec
        self._log = log
        self._known: _Known | None = None  # one model is served at a time
        self._record, self._to_record = trio.open_memory_channel[Path](1)
        self._renew, self._to_renew = trio.open_memory_channel[str](1)
        self._recorded: set[Path] = set()
        self._not_renewed: set[str] = set()
        self._ask_from: dict[str, float] = {}

    async def __call__(self, digest: str) -> Expected:
        served = self._served.local
        if served is not None and served.spec.digest == digest and served.rehearsal is not None:
            return RehearsalModel(served.rehearsal.num_layers, served.rehearsal.seed)
        known = self._known
        if known is None or known.file.digest != digest or await trio.to_thread.run_sync(known.file.is_replaced):
            known = self._known = await self._find(digest)
        if known.lacks_begin_token:
            self.doubt()
        return known.expected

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
        self._recorded.clear()

    async def run(self) -> None:
        """Record and replace qspecs, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._record_queued)
            async for digest in self._to_renew:
                await self._replace(digest)
                await trio.sleep(ASK_AGAIN_S)

    async def _find(self, digest: str) -> _Known:
        try:
            return await trio.to_thread.run_sync(self._read, digest)
        except ModelRefused as error:
            missing = error
        now = trio.current_time()
        if now < self._ask_from.get(digest, now):
            raise missing
        self._ask_from[digest] = now + ASK_AGAIN_S
        try:
            await self._bring_qspec(digest)
        except MeshdError as error:
            await self._have_recorded(digest)
            raise ModelNotFound(f"{missing.message}; {error.message}") from error
        return await trio.to_thread.run_sync(self._read, digest)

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

    async def _record_queued(self) -> None:
        async for folder in self._to_record:
            self._log(f"nobody has a current qspec of {folder.name}: recording it")
            command = module_command("meshd.inference.worker.record_qspec", folder)
            try:
                done = await run_job(command)
            except OSError as error:  # out of memory or descriptors; the next lookup retries
                self._log(f"no qspec: {error.strerror or error}")
                self._recorded.discard(folder)
                continue
            if done.status == 0:
                self._log("the qspec is recorded")
            else:
                self._log(f"no qspec: {done.last_words or 'it died'}")

    async def _have_recorded(self, digest: str) -> bool:
        """Queue the recording of a model's qspec, at most once. False if none can be made here."""
        folder = await trio.to_thread.run_sync(self._whole, digest)
        if folder is not None and folder not in self._recorded:
            with contextlib.suppress(trio.WouldBlock):
                self._record.send_nowait(folder)
                self._recorded.add(folder)
        return folder is not None

    def _whole(self, digest: str) -> Path | None:
        """The model's folder, if all of it is here and there is an engine to run it."""
        with contextlib.suppress(MeshdError):  # damaged files are repaired elsewhere
            stored = self._store.by_digest(digest)
            if stored and engine_of(stored.spec.dtype).installed and stored.open().held() == (stored.spec.whole,):
                return stored.path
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


# --- the service ------------------------------------------------------------------------------------------------------


class AdmissionService:
    """Proves this node's layers of one model, and probes those of its peers.

    Run it in a nursery. ``enabled`` is ``--admit``.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        store: ModelStore,
        fetcher: Fetcher,
        enabled: bool,
    ) -> None:
        node_id = roster.self_id
        self._node_id, self._enabled, self._log, self._served = node_id, enabled, log, served
        self._rng = random.SystemRandom()  # the choice of prompts must be unpredictable
        self._expectations = Expectations(
            store, served, fetcher.qspec, lambda text: log.emit("qspec", level="warning", text=text)
        )
        self._book = VerdictBook(node_id, enabled=enabled)
        self._server = ProbeServer(lambda: served.engine)
        self._prober = Prober(
            self._book,
            links,
            directory=roster.current,
            digest=lambda: served.spec.digest if served.spec else "",
            expectations=self._expectations,
            rng=self._rng,
            on_verdict=roster.publish,
            on_event=lambda name, fields: log.emit(name, **fields),
        )
        self._spots = SpotChecker(
            node_id,
            links,
            engine=lambda: served.engine,
            directory=roster.current,
            quarantine=self._prober.quarantine,
            doubt=self._prober.doubt,
            gate=self._expectations.gate,
            rng=self._rng,
        )
        roster.verdict = self._book.verdict
        roster.changed.subscribe(lambda _directory: self._prober.wake())

    async def run(self) -> None:
        """Probe peers and make spot checks, until cancelled."""
        unsubscribe = self._log.subscribe(self._on_event)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._prober.run)
                nursery.start_soon(self._expectations.run)
                nursery.start_soon(self._spots.run)
        finally:
            unsubscribe()

    def _on_event(self, event: Event) -> None:
        if event["ev"] == "bad_rows":  # rows that no honest stage makes
            self._prober.quarantine(event["peer"], event["reason"])
        elif event["ev"] == "quarantine":
            self._expectations.doubt()

    def consider(self, ids: Sequence[int], route: Route) -> None:
        """Offer a prefill for a spot check. One in a hundred is computed twice."""
        if self._enabled and (spec := self._served.spec):
            self._spots.consider(ids[: spot_rows(spec.hidden_size)], route)

    def forget_qspec(self) -> None:
        """The stored qspec was discarded: fetch or record another when one is needed."""
        self._expectations.forget()

    def proving(self, load: Loader) -> ProvingLoader:
        """Wrap ``load`` so that each engine must pass the self-check."""
        folder = self._served.local.folder if self._served.local else None
        return ProvingLoader(
            load,
            self._node_id,
            self._expectations,
            enabled=self._enabled,
            rng=self._rng,
            log=lambda text: self._log.emit("unproven", level="warning", text=text),
            passed=PassedChecks(folder.parent) if folder else None,
            on_failure=self._expectations.doubt,
            transfer_s=slowest_s(qspec_bytes(self._served.spec)) if self._served.spec else 0.0,
        )

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve a peer's probe stream. Raises the error to end it with."""
        await self._server.serve(peer, message, stream)

    @property
    def counters(self) -> Mapping[str, int]:
        """Return admission's counters for ``/status``."""
        return {**self._prober.counters, **self._spots.counters, "probes_answered": self._server.answered}
