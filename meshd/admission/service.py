"""The admission service: proves this node's own stage, probes the stages of its peers, and answers their probes.

It gives the roster its verdicts, and probes whenever the roster changes.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio

from meshd.admission.book import VerdictBook
from meshd.admission.probe_server import ProbeServer
from meshd.admission.prober import Prober
from meshd.admission.qspec import Expected, GoldenPrompt, Noise, RecordedModel, RehearsalModel
from meshd.admission.self_check import ProvingLoader
from meshd.admission.spot_check import SpotChecker
from meshd.directory import Roster
from meshd.errors import MeshdError, ModelNotFound, ModelRefused
from meshd.eventlog import Event, EventLog
from meshd.inference.engines import engine_of
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.links.interface import Links, Message, Stream
from meshd.models.qspec import QspecFile
from meshd.models.store import ModelStore
from meshd.sharing.fetch import Fetcher
from meshd.system.python import module_command
from meshd.vocabulary import ModelSpec, NodeId, Route

# --- where the qspec comes from ---------------------------------------------------------------------------------------
# Reference outputs are computed for the rehearsal model. Other models need a qspec, and no peer is judged without one:
# 1. It is normally stored with the model: `meshd pull` records it, and a fetch from neighbours includes it.
# 2. If it is missing (pulled without torch), it is requested from neighbours. They hold the mesh key, so only its shape and
#    model are checked.
# 3. If they have none, a child process records it, provided that the engine and the whole model are here.
#
# Errors: ModelNotFound, ModelRefused, naming what is missing and where to get it.

ASK_AGAIN_S: Final = 5.0


class Expectations:
    """Implements `admission.prober.ExpectationSource`. ``bring_qspec`` puts a neighbour's qspec beside the stored model."""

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
        self._known: dict[str, Expected] = {}
        self._record, self._to_record = trio.open_memory_channel[Path](1)
        self._recorded: set[Path] = set()
        self._ask_from: dict[str, float] = {}

    async def __call__(self, digest: str) -> Expected:
        known = self._known.get(digest)
        if known is None:
            known = await self._find(digest)
            self._known = {digest: known}  # one model is served at a time
        return known

    def forget(self) -> None:
        """Look for the qspec afresh at the next call."""
        self._known.clear()
        self._recorded.clear()

    async def _find(self, digest: str) -> Expected:
        served = self._served.local
        if served is not None and served.spec.digest == digest and served.rehearsal is not None:
            return RehearsalModel(served.rehearsal.num_layers, served.rehearsal.seed)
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

    async def run(self) -> None:
        """Record queued qspecs, until cancelled."""
        async for folder in self._to_record:
            self._log(f"nobody has a qspec of {folder.name}: recording it")
            command = module_command("meshd.inference.worker.record_qspec", folder)
            try:
                done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
            except OSError as error:  # out of memory or descriptors; the next lookup retries
                self._log(f"no qspec: {error.strerror or error}")
                self._recorded.discard(folder)
                continue
            said = done.stderr.decode("utf-8", "replace").strip().splitlines()
            self._log(
                "the qspec is recorded" if done.returncode == 0 else f"no qspec: {said[-1] if said else 'it died'}"
            )

    async def _have_recorded(self, digest: str) -> None:
        """Ask for a recording, once, where one can be made."""
        folder = await trio.to_thread.run_sync(self._whole, digest)
        if folder is not None and folder not in self._recorded:
            with contextlib.suppress(trio.WouldBlock):
                self._record.send_nowait(folder)
                self._recorded.add(folder)

    def _whole(self, digest: str) -> Path | None:
        """The model's folder, if all of it is here and there is an engine to run it."""
        stored = self._store.by_digest(digest)
        if stored is None or not engine_of(stored.spec.dtype).installed:
            return None
        return stored.path if stored.open().held() == (stored.spec.whole,) else None

    def _read(self, digest: str) -> Expected:
        stored = self._store.by_digest(digest)
        if stored is None:
            raise ModelRefused(f"no qspec: model {digest[:16]} is not in the store")
        if not stored.qspec.is_file():
            raise ModelRefused(f"{stored.name} has no qspec here ('meshd qspec {stored.name}' records it)")
        return recorded_model(stored.qspec, stored.manifest.spec)


def recorded_model(path: Path, spec: ModelSpec) -> RecordedModel:
    """Load the qspec at ``path``. Raises ModelRefused."""
    qspec = QspecFile(path, spec)
    golden = [GoldenPrompt(each.ids, each.argmax, each.margin) for each in qspec.golden]
    noise = Noise(*qspec.noise) if qspec.noise else None
    return RecordedModel(golden, qspec.rows, hidden_size=spec.hidden_size, num_layers=spec.num_layers, noise=noise)


# --- the service ------------------------------------------------------------------------------------------------------


class AdmissionService:
    """Run it in a nursery. ``enabled`` is ``--admit``."""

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
            rng=self._rng,
        )
        roster.verdict = self._book.verdict
        roster.changed.subscribe(lambda _directory: self._prober.look())

    async def run(self) -> None:
        """Run until cancelled."""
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

    def consider(self, ids: Sequence[int], route: Route) -> None:
        """Offer a prefill for a spot check. One in a hundred is computed twice."""
        if self._enabled:
            self._spots.consider(ids, route)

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
        )

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve a peer's probe stream. Raises the error to end it with."""
        await self._server.serve(peer, message, stream)

    @property
    def counters(self) -> Mapping[str, int]:
        """For ``/status``."""
        return {**self._prober.counters, **self._spots.counters, "probes_answered": self._server.answered}
