"""Event-driven Prometheus counters and histograms, and their registry.

Buckets cover each quantity's range: a hop on the same host takes a tenth of a millisecond, a prefill on an old laptop seconds; a
stall at failover lies between the 0.1 s of a reset and the seconds of a silent device.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import trio
from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector, disable_created_metrics

from meshd.chain.request import Closed, Event, Finished, GenerationRequest, Observed, Tokens
from meshd.embeddings.service import EmbeddingRecord
from meshd.errors import MeshdError
from meshd.inference.engine import Ran, Run

_SHORT_S: Final = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
_TOKEN_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.02, 0.03, 0.05, 0.075, 0.1, 0.15, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_FIRST_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_ANSWER_S: Final = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 180.0, 600.0)
_STALL_S: Final = (0.01, 0.025, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0)
_MS: Final = 0.001
_BATCH: Final = (1, 2, 4, 8, 16, 32, 64, 128)


class Instruments:
    """One node's metrics. ``/metrics`` prints ``registry``."""

    def __init__(self) -> None:
        # "_created" series double every counter and only show process restarts.
        disable_created_metrics()  # type: ignore[no-untyped-call]  # it has no annotations
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self._requests()
        self._work()
        self._room()

    def _requests(self) -> None:
        r = self.registry
        self.requests = Counter(
            "meshd_requests", "Requests owned here that ended, by outcome.", ["outcome"], registry=r
        )
        self.model_requests = Counter("meshd_model_requests", "Requests owned here, by model.", ["model"], registry=r)
        self.prompt_tokens = Counter("meshd_prompt_tokens", "Prompt tokens of requests owned here.", registry=r)
        self.answer_tokens = Counter("meshd_answer_tokens", "Tokens answered to requests owned here.", registry=r)
        self.embedded_inputs = Counter(
            "meshd_embedded_inputs", "Texts embedded or ranked for requests owned here.", ["model"], registry=r
        )
        self.first_token_s = Histogram(
            "meshd_time_to_first_token_seconds",
            "From a request's arrival to its first token.",
            buckets=_FIRST_S,
            registry=r,
        )
        self.inter_token_s = Histogram(
            "meshd_inter_token_seconds",
            "Between one token of an answer and the next, failovers included.",
            buckets=_TOKEN_S,
            registry=r,
        )
        self.request_s = Histogram(
            "meshd_request_duration_seconds", "Whole answers, finished or not.", buckets=_ANSWER_S, registry=r
        )
        self.hop_wire_s = Histogram(
            "meshd_hop_wire_seconds",
            "Per token and hop of a finished answer: what was not compute.",
            buckets=_SHORT_S,
            registry=r,
        )
        self.stall_s = Histogram(
            "meshd_failover_stall_seconds",
            "How long an answer stood still while a stage was replaced.",
            ["reason"],
            buckets=_STALL_S,
            registry=r,
        )

    def _work(self) -> None:
        r = self.registry
        self.layer_tokens = Counter(
            "meshd_layer_tokens", "Work done by this node's engine: layers x tokens.", ["phase"], registry=r
        )
        # Resolve the labels once: the series start at 0, which rates need, and steps skip the lookup.
        self.prefill, self.decode = (self.layer_tokens.labels(phase) for phase in ("prefill", "decode"))
        self.hop_compute_s = Histogram(
            "meshd_hop_compute_seconds", "One step of this node's engine.", buckets=_SHORT_S, registry=r
        )
        self.hop_queue_s = Histogram(
            "meshd_hop_queue_seconds", "How long a step waited for this node's engine.", buckets=_SHORT_S, registry=r
        )
        self.batch_sessions = Histogram(
            "meshd_engine_batch_sessions", "Sessions computed together with a step.", buckets=_BATCH, registry=r
        )
        self.refused = Counter(
            "meshd_engine_refusals", "Steps that this node's engine did not compute, by reason.", ["reason"], registry=r
        )

    def _room(self) -> None:
        r = self.registry
        self.events = Counter("meshd_events", "Entries of the event log.", ["event"], registry=r)
        self.model_changes = {
            "load": Counter("meshd_model_loads", "Loads of a model beside others.", ["model", "reason"], registry=r),
            "unload": Counter("meshd_model_unloads", "Unloads of a model.", ["model", "reason"], registry=r),
        }
        self.suspicions = Counter("meshd_gossip_suspicions", "Peers that became suspect to this node.", registry=r)
        self.admissions = Counter(
            "meshd_admissions", "Verdicts of this node over peers' shards.", ["verdict"], registry=r
        )

    def event(self, event: Mapping[str, Any]) -> None:
        """A subscriber of the event log."""
        name = str(event["ev"])
        self.events.labels(name).inc()
        if name == "suspect":
            self.suspicions.inc()
        elif name in ("admit", "quarantine"):
            self.admissions.labels(name).inc()
        elif name in self.model_changes:
            self.model_changes[name].labels(event["model"], event["why"]).inc()

    def step(self, run: Run, ran: Ran | MeshdError) -> None:
        """A subscriber of the chain's steps. Positions within the prompt count as prefill, also when they are replayed."""
        if isinstance(ran, MeshdError):
            self.refused.labels(ran.code).inc()
            return
        prefill = max(0, min(run.start + run.n, run.prompt_len) - run.start)
        for counter, rows in ((self.prefill, prefill), (self.decode, run.n - prefill)):
            if rows:
                counter.inc(rows * len(run.layers))
        self.hop_compute_s.observe(ran.compute_ms * _MS)
        self.hop_queue_s.observe(ran.queue_ms * _MS)
        self.batch_sessions.observe(ran.batch)

    def embedding(self, model: str, done: EmbeddingRecord) -> None:
        """A subscriber of the embedding service's requests."""
        self.requests.labels(done.outcome).inc()
        self.model_requests.labels(model).inc()
        self.prompt_tokens.inc(done.tokens)
        self.embedded_inputs.labels(model).inc(done.inputs)
        self.request_s.observe(done.took_s)

    def request(self, request: GenerationRequest, events: Observed) -> None:
        """A subscriber of the chain's requests."""
        self.prompt_tokens.inc(len(request.prompt))
        events.subscribe(_RequestTimer(self).take)


class _RequestTimer:
    def __init__(self, instruments: Instruments) -> None:
        self._instruments = instruments
        self._began = self._last = trio.current_time()
        self._first = True

    def take(self, event: Event | Closed) -> None:
        instruments, now = self._instruments, trio.current_time()
        match event:
            case Tokens(choices) if choices:
                if self._first:
                    instruments.first_token_s.observe(now - self._began)
                for _ in choices[self._first :]:  # tokens that came together share the wait
                    instruments.inter_token_s.observe((now - self._last) / len(choices))
                instruments.answer_tokens.inc(len(choices))
                self._last, self._first = now, False
            case Finished():
                for hop in event.route:
                    instruments.hop_wire_s.observe(hop.wire_ms * _MS)
                for recovery in event.recoveries:
                    instruments.stall_s.labels(recovery.reason).observe(recovery.stall_ms * _MS)
            case Closed(outcome):
                instruments.requests.labels(outcome).inc()
                instruments.request_s.observe(now - self._began)
