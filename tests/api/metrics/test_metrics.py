"""What is counted, and that Prometheus can read it."""

from __future__ import annotations

import contextlib
import io
import shutil
import subprocess
from dataclasses import replace
from typing import Any

import pytest
import trio
import trio.testing
from prometheus_client.parser import text_string_to_metric_families

from meshd.api.metrics.collector import RoomCollector
from meshd.api.metrics.instruments import Instruments
from meshd.chain.request import Closed, Finished, GenerationRequest, HopReport, Recovery, RouteUse, Started, Timings
from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.inference.engine import Ran, Run
from meshd.signals import Signal
from meshd.vocabulary import LayerRange, NodeStatus, SessionId
from tests.api.metrics.scraping import collected, scraped
from tests.api.rig import TWO
from tests.chain.room import Room
from tests.fakes.chain import N1, N2

SESSION = SessionId("a" * 32)


def values(instruments: Instruments, *collectors: RoomCollector) -> dict[str, float]:
    """Every sample as ``name{label="value"}``, read by Prometheus' own parser."""
    found = {}
    for family in text_string_to_metric_families(scraped(instruments, *collectors).decode()):
        assert family.documentation or family.type == "unknown", family.name
        for sample in family.samples:
            labels = ",".join(f'{key}="{value}"' for key, value in sorted(sample.labels.items()))
            found[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return found


def run_of(start: int, n: int, prompt_len: int) -> Run:
    ids = b"".join(token.to_bytes(4, "little") for token in range(start, start + n))
    return Run(SESSION, LayerRange(0, 3), start, n, 1, prompt_len, ids, reserve_tokens=64)


def test_an_engines_work_is_layers_times_tokens_by_phase() -> None:
    instruments = Instruments()
    for start, n in ((0, 5), (5, 1), (3, 4)):  # the last is a replay: two prompt positions again, two of the answer
        instruments.step(run_of(start, n, prompt_len=5), Ran())
    found = values(instruments)
    assert found['meshd_layer_tokens_total{phase="prefill"}'] == 3 * (5 + 2)
    assert found['meshd_layer_tokens_total{phase="decode"}'] == 3 * (1 + 2)
    assert found["meshd_hop_compute_seconds_count"] == found["meshd_engine_batch_sessions_count"] == 3


def asked(layers, *, leave=False, **more) -> dict[str, float]:
    """The metrics of a real chain after one request."""
    instruments = Instruments()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            chain = (await Room(nursery).add(1, layers, **more)).service
            chain.requests.subscribe(instruments.request)
            chain.steps.subscribe(instruments.step)
            with contextlib.suppress(MeshdError):
                async with chain.generate(GenerationRequest((1, 2, 3), 4)) as events:
                    async for _ in events:
                        if leave:
                            break
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return values(instruments)


def test_what_an_engine_refuses_is_no_work() -> None:
    found = asked(LayerRange(0, 12), kv_bytes=1)
    assert found['meshd_engine_refusals_total{reason="busy"}'] == 6  # every 0.4 s for two seconds
    assert found['meshd_layer_tokens_total{phase="prefill"}'] == 0


def answered(events: list[Any]) -> Instruments:
    """The metrics after one request of these events, half a second apart."""
    instruments, observed = Instruments(), Signal()

    async def ask() -> None:
        instruments.request(GenerationRequest((1, 2, 3), 8), observed)
        for event in events:
            await trio.sleep(0.5)
            observed.emit(event)

    trio.run(ask, clock=trio.testing.MockClock(autojump_threshold=0))
    return instruments


def tokens(count: int) -> Any:
    from meshd.chain.request import Tokens
    from meshd.inference.engine import Choice

    return Tokens(tuple(Choice(position, 1, 1, 0.0) for position in range(count)))


FINISHED = Finished(
    "length",
    (HopReport(N1, LayerRange(0, 15), 8.0, 2.0), HopReport(N2, LayerRange(15, 30), 8.0, 4.0)),
    RouteUse("cold", "s"),
    (Recovery(LayerRange(15, 30), N2, N1, "reset", 212.0, 31, exact=True),),
    Timings(500.0, 2000.0, 2.0),
)


def test_an_answer_is_timed_token_by_token() -> None:
    instruments = answered([Started(SESSION), tokens(1), tokens(2), FINISHED, Closed("finished")])
    found = values(instruments)
    assert found['meshd_requests_total{outcome="finished"}'] == 1
    assert (found["meshd_prompt_tokens_total"], found["meshd_answer_tokens_total"]) == (3, 3)
    assert found["meshd_time_to_first_token_seconds_sum"] == pytest.approx(1.0)  # the start came before
    # Two tokens that came together after 0.5 s took 0.25 s each.
    assert (found["meshd_inter_token_seconds_count"], found["meshd_inter_token_seconds_sum"]) == (2, 0.5)
    assert found["meshd_hop_wire_seconds_sum"] == pytest.approx(0.006)
    assert found['meshd_failover_stall_seconds_sum{reason="reset"}'] == pytest.approx(0.212)


@pytest.mark.parametrize(
    ("end", "leave", "outcome"), [(12, False, "finished"), (12, True, "cancelled"), (6, False, "stage_unavailable")]
)
def test_a_request_counts_by_its_outcome(end, leave, outcome) -> None:
    assert asked(LayerRange(0, end), leave=leave)[f'meshd_requests_total{{outcome="{outcome}"}}'] == 1


def test_events_count_suspicions_and_admissions_even_when_the_log_is_quiet() -> None:
    instruments, out = Instruments(), io.StringIO()
    log = EventLog(N1, "n1", level="error", out=out)
    log.subscribe(instruments.event)
    log.emit("suspect", node=N2)
    log.emit("admit")
    log.emit("quarantine", level="warning")
    log.emit("pull", level="debug")
    found = values(instruments)
    assert found["meshd_gossip_suspicions_total"] == 1
    assert found['meshd_admissions_total{verdict="admit"}'] == 1
    assert found['meshd_admissions_total{verdict="quarantine"}'] == 1
    assert 'meshd_events_total{event="pull"}' not in found
    assert out.getvalue() == ""


def test_the_parts_own_counters_are_read_at_the_scrape() -> None:
    found = values(*collected())
    assert found['meshd_members{state="alive"}'] == 2
    assert found["meshd_layer_replicas_min"] == 1
    assert found['meshd_model_layers_held{digest="d1",model="tiny"}'] == 15
    assert found["meshd_kv_capacity_bytes"] == 1000
    assert found["meshd_gossip_packets_received_total"] == 3
    assert found['meshd_gossip_packets_rejected_total{reason="key"}'] == 5
    assert found['meshd_gossip_send_errors_total{error="EPERM"}'] == 6
    assert found["meshd_failovers_total"] == 7


@pytest.mark.parametrize(("state", "shown"), [(NodeStatus.SUSPECT, 1), (NodeStatus.DEAD, 0), (NodeStatus.LEFT, 0)])
def test_a_peer_that_is_gone_is_in_no_gauge_of_trouble(state: NodeStatus, shown: int) -> None:
    """It is remembered for a quarter of an hour."""
    peer = replace(TWO.peers[0], state=state, admitted=None, one_way=True, rtt_ms=250.0)
    found = values(*collected(TWO.replace([*([TWO.me] if TWO.me else []), peer])))
    assert found["meshd_peers_not_admitted"] == found["meshd_peers_one_way"] == shown
    assert ('meshd_peer_round_trip_seconds{peer="n2"}' in found) == bool(shown)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)")
def test_promtool_finds_nothing_to_say() -> None:
    text = scraped(*collected())
    checked = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, check=False)
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, b"", b"")
