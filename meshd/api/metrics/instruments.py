"""Event-driven Prometheus counters and histograms.

The buckets cover each quantity's range. A hop on the same host takes 0.1 ms, while a prefill on an old laptop takes
seconds. A failover stalls for 0.1 s after a connection reset, or for seconds if a device goes silent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import trio

from meshd.api.metrics.series import CounterSeries, HistogramSeries
from meshd.chain.embeddings.service import EmbeddingRecord
from meshd.chain.request import Closed, Finished, GenerationRequest, Observation, Observed, Tokens
from meshd.errors import MeshdError
from meshd.inference.engine import Ran, Run

_HOP_BUCKETS_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
)
_INTER_TOKEN_BUCKETS_S: Final = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.02,
    0.03,
    0.05,
    0.075,
    0.1,
    0.15,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)
_TTFT_BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_REQUEST_BUCKETS_S: Final = (0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 180.0, 600.0)
_STALL_BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.2, 0.3, 0.5, 0.75, 1.0, 1.5, 2.0, 3.0, 5.0, 10.0)
_SECONDS_PER_MS: Final = 0.001
_BATCH_SIZE_BUCKETS: Final = (1, 2, 4, 8, 16, 32, 64, 128)


class Instruments:
    """The counters and histograms of one node, which ``/metrics`` exports."""

    def __init__(self) -> None:
        self._requests()
        self._work()
        self._room()

    @property
    def series(self) -> list[CounterSeries | HistogramSeries]:
        found = [*vars(self).values(), *self.model_changes.values()]
        return [each for each in found if isinstance(each, CounterSeries | HistogramSeries)]

    def _requests(self) -> None:
        self.requests = CounterSeries("meshd_requests", "Requests owned here that ended, by outcome.", "outcome")
        self.model_requests = CounterSeries("meshd_model_requests", "Requests owned here, by model.", "model")
        self.prompt_tokens = CounterSeries("meshd_prompt_tokens", "Prompt tokens of requests owned here.")
        self.answer_tokens = CounterSeries("meshd_answer_tokens", "Tokens generated for requests owned here.")
        self.embedded_inputs = CounterSeries(
            "meshd_embedded_inputs", "Texts embedded or ranked for requests owned here.", "model"
        )
        self.first_token_s = HistogramSeries(
            "meshd_time_to_first_token_seconds", "From a request's arrival to its first token.", bounds=_TTFT_BUCKETS_S
        )
        self.inter_token_s = HistogramSeries(
            "meshd_inter_token_seconds",
            "Inter-token latency, including failovers.",
            bounds=_INTER_TOKEN_BUCKETS_S,
        )
        self.request_s = HistogramSeries(
            "meshd_request_duration_seconds", "Duration of responses, finished or not.", bounds=_REQUEST_BUCKETS_S
        )
        self.hop_wire_s = HistogramSeries(
            "meshd_hop_wire_seconds",
            "Time per token and hop of a finished response, excluding compute.",
            bounds=_HOP_BUCKETS_S,
        )
        self.stall_s = HistogramSeries(
            "meshd_failover_stall_seconds",
            "How long a response stalled during a failover.",
            "reason",
            bounds=_STALL_BUCKETS_S,
        )

    def _work(self) -> None:
        self.layer_tokens = CounterSeries(
            "meshd_layer_tokens", "Work done by this node's engine: layers x tokens.", "phase"
        )
        for phase in ("prefill", "decode"):  # Prometheus needs an initial zero to compute a rate.
            self.layer_tokens.add(phase, amount=0)
        self.hop_compute_s = HistogramSeries(
            "meshd_hop_compute_seconds", "One step of this node's engine.", bounds=_HOP_BUCKETS_S
        )
        self.hop_queue_s = HistogramSeries(
            "meshd_hop_queue_seconds", "How long a step waited for this node's engine.", bounds=_HOP_BUCKETS_S
        )
        self.batch_sessions = HistogramSeries(
            "meshd_engine_batch_sessions", "Sessions computed together with a step.", bounds=_BATCH_SIZE_BUCKETS
        )
        self.refused = CounterSeries(
            "meshd_engine_refusals", "Steps that this node's engine did not compute, by reason.", "reason"
        )

    def _room(self) -> None:
        self.events = CounterSeries("meshd_events", "Entries of the event log.", "event")
        self.model_changes = {
            "load": CounterSeries("meshd_model_loads", "Loads of a model beside others.", "model", "reason"),
            "unload": CounterSeries("meshd_model_unloads", "Unloads of a model.", "model", "reason"),
        }
        self.suspicions = CounterSeries("meshd_gossip_suspicions", "Peers that became suspect to this node.")
        self.admissions = CounterSeries(
            "meshd_admissions", "Results of this node's verification of peers' shards.", "verdict"
        )

    def event(self, event: Mapping[str, Any]) -> None:
        """Update the counters for a new entry in the event log."""
        name = str(event["ev"])
        self.events.add(name)
        if name == "suspect":
            self.suspicions.add()
        elif name in ("admit", "quarantine"):
            self.admissions.add(name)
        elif name in self.model_changes:
            self.model_changes[name].add(event["model"], event["why"])

    def step(self, run: Run, ran: Ran | MeshdError) -> None:
        """Record the metrics of one forward pass through this node's pipeline stage.

        Positions within the prompt count as prefill, even when they are replayed after a failover.
        """
        if isinstance(ran, MeshdError):
            self.refused.add(ran.code)
            return
        prefill = max(0, min(run.start + run.n, run.prompt_len) - run.start)
        self.layer_tokens.add("prefill", amount=prefill * len(run.layers))
        self.layer_tokens.add("decode", amount=(run.n - prefill) * len(run.layers))
        self.hop_compute_s.observe(ran.compute_ms * _SECONDS_PER_MS)
        self.hop_queue_s.observe(ran.queue_ms * _SECONDS_PER_MS)
        self.batch_sessions.observe(ran.batch)

    def embedding(self, model: str, done: EmbeddingRecord) -> None:
        """Record the metrics of an embedding request that has ended."""
        self.requests.add(done.outcome)
        self.model_requests.add(model)
        self.prompt_tokens.add(amount=done.tokens)
        self.embedded_inputs.add(model, amount=done.inputs)
        self.request_s.observe(done.took_s)

    def request(self, request: GenerationRequest, events: Observed) -> None:
        """Count a new request's prompt tokens, and begin to time it."""
        self.prompt_tokens.add(amount=len(request.prompt))
        events.subscribe(_RequestTimer(self).take)


class _RequestTimer:
    def __init__(self, instruments: Instruments) -> None:
        self._instruments = instruments
        self._began = self._last = trio.current_time()
        self._first = True

    def take(self, event: Observation) -> None:
        instruments, now = self._instruments, trio.current_time()
        match event:
            case Tokens(choices) if choices:
                if self._first:
                    instruments.first_token_s.observe(now - self._began)
                for _ in choices[self._first :]:  # Tokens that arrive together divide the latency equally.
                    instruments.inter_token_s.observe((now - self._last) / len(choices))
                instruments.answer_tokens.add(amount=len(choices))
                self._last, self._first = now, False
            case Finished():
                for hop in event.route:
                    instruments.hop_wire_s.observe(hop.wire_ms * _SECONDS_PER_MS)
                for recovery in event.recoveries:
                    instruments.stall_s.observe(recovery.stall_ms * _SECONDS_PER_MS, recovery.reason)
            case Closed(outcome):
                instruments.requests.add(outcome)
                instruments.request_s.observe(now - self._began)
