"""The admission service verifies this node's own stage, probes its peers' stages, and serves their probes.

It supplies the roster's admission verdicts, and probes whenever the roster changes.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Mapping, Sequence

import trio

from meshd.directory import Directory, Roster, trial_progress
from meshd.election.admission.book import VerdictBook
from meshd.election.admission.expectations import Expectations
from meshd.election.admission.probe_server import ProbeServer
from meshd.election.admission.prober import Prober
from meshd.election.admission.self_check import DeferredSelfChecks, VerifyingLoader
from meshd.election.admission.spot_check import SpotChecker, spot_rows
from meshd.errors import MeshdError
from meshd.eventlog import Event, EventLog
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.links.interface import Links, Message, Stream
from meshd.models.formats.qspec import is_slow_to_record, qspec_bytes
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange, NodeId, Route, slowest_s


class AdmissionService:
    """Verifies one model's layers on this node and on its peers.

    Run it in a nursery. ``enabled`` is the value of ``--admit``.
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
        # Test prompts are chosen unpredictably, so that a node cannot pass by memorising outputs.
        self._rng = random.SystemRandom()
        self._roster = roster
        self._has_model = trio.Event()
        self._was_on_trial = False
        self._expectations = Expectations(
            store,
            served,
            fetcher.qspec,
            lambda text: log.emit("qspec", level="warning", text=text),
            self._peers_trial,
            peer_waits=self._peer_waits,
        )
        self._deferred_checks = DeferredSelfChecks(self._on_deferred_check)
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
        roster.changed.subscribe(self._on_directory)

    async def run(self) -> None:
        """Verify peers with test prompts and with spot checks of real requests, until cancelled."""
        unsubscribe = self._log.subscribe(self._on_event)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._prober.run)
                nursery.start_soon(self._expectations.run)
                nursery.start_soon(self._seek_qspec)
                nursery.start_soon(self._deferred_checks.run)
                nursery.start_soon(self._spots.run)
        finally:
            unsubscribe()

    def _peers_trial(self) -> float | None:
        spec = self._served.spec
        return trial_progress(self._roster.directory.peers, spec.digest) if spec else None

    def _peer_waits(self) -> bool:
        spec = self._served.spec
        offers = (peer.advert.offer for peer in self._roster.directory.peers if peer.is_here)
        return any(
            spec and each.digest == spec.digest and each.loading and each.loading.stage == "proving" for each in offers
        )

    def _on_directory(self, directory: Directory) -> None:
        if (spec := self._served.spec) is not None:
            self._has_model.set()
            is_on_trial = trial_progress(directory.members.values(), spec.digest) is not None
            if self._was_on_trial and not is_on_trial:
                self._expectations.ask_again()
                self._book.retry()
            self._was_on_trial = is_on_trial
        self._prober.wake()

    async def _seek_qspec(self) -> None:
        """Start recording the reference outputs if the download deferred that, even if this node will hold no layers."""
        await self._has_model.wait()
        if (spec := self._served.spec) is not None and is_slow_to_record(spec):
            with contextlib.suppress(MeshdError):
                await self._expectations(spec.digest)

    def _on_deferred_check(self, layers: LayerRange, fault: str) -> None:
        if fault:
            self._log.emit("failed", level="error", reason=fault)
        else:
            self._log.emit("qspec", text=f"layers {layers} are verified")

    def _on_event(self, event: Event) -> None:
        if event["ev"] == "bad_rows":  # The peer sent hidden states that a correct stage cannot produce.
            self._prober.quarantine(event["peer"], event["reason"])
        elif event["ev"] == "quarantine":
            self._expectations.doubt()

    def consider(self, ids: Sequence[int], route: Route) -> None:
        """Randomly select about one prefill in a hundred for a spot check, in which a second replica recomputes it."""
        if self._enabled and (spec := self._served.spec):
            self._spots.consider(ids[: spot_rows(spec.hidden_size)], route)

    def forget_qspec(self) -> None:
        """Discard cached reference outputs (a qspec) that were deleted from the store, so that new ones are obtained."""
        self._expectations.forget()

    def proving(self, load: Loader) -> VerifyingLoader:
        """Wrap ``load`` so that each new engine is checked against the model's reference outputs."""
        folder = self._served.local.folder if self._served.local else None
        return VerifyingLoader(
            load,
            self._node_id,
            self._expectations,
            enabled=self._enabled,
            rng=self._rng,
            log=lambda text: self._log.emit("unproven", level="warning", text=text),
            passed=PassedChecks(folder.parent) if folder else None,
            on_failure=self._expectations.doubt,
            trial=self._expectations,
            later=self._deferred_checks,
            transfer_s=slowest_s(qspec_bytes(self._served.spec)) if self._served.spec else 0.0,
        )

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Run a correctness test that a peer has sent to this node. The caller sends any exception back to the peer."""
        await self._server.serve(peer, message, stream)

    @property
    def warnings(self) -> list[str]:
        """The reasons why the model cannot currently be verified, for ``/status``."""
        return self._expectations.warnings

    @property
    def counters(self) -> Mapping[str, int]:
        """Return admission's counters for ``/status``."""
        return {**self._prober.counters, **self._spots.counters, "probes_answered": self._server.answered}
