"""The Prometheus collector: reads room, node, engine, gossip and chain state at scrape time.

It keeps no state. A scrape costs one pass over the components, and an unscraped node pays nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate

import trio
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, InfoMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from meshd.api.app import App
from meshd.api.http.message import Response
from meshd.api.metrics.instruments import Instruments
from meshd.api.metrics.series import CounterSeries
from meshd.api.node import ApiNode
from meshd.gossip.service import GossipService
from meshd.hosting.reports.hive import Hive, hive_of, known_models, room_digest, view_of
from meshd.status.model import ModelState
from meshd.vocabulary import MB, NodeStatus


def scrape(instruments: Instruments, *collectors: Collector) -> Response:
    """Return the response to ``GET /metrics``."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    for collector in (_SeriesCollector(instruments), *collectors):
        registry.register(collector)
    return Response(200, generate_latest(registry), (("Content-Type", CONTENT_TYPE_LATEST),))


class _SeriesCollector(Collector):
    def __init__(self, instruments: Instruments) -> None:
        self._instruments = instruments

    def collect(self) -> Iterable[Metric]:
        for series in self._instruments.series:
            if isinstance(series, CounterSeries):
                counter = CounterMetricFamily(series.name, series.text, labels=series.labels)
                for labels, value in series.values.items():
                    counter.add_metric(labels, value)
                yield counter
            else:
                histogram = HistogramMetricFamily(series.name, series.text, labels=series.labels)
                bounds = [*(str(float(bound)) for bound in series.bounds), "+Inf"]
                for labels, counts in series.counts.items():
                    histogram.add_metric(
                        labels, list(zip(bounds, accumulate(counts), strict=True)), series.sums[labels]
                    )
                yield histogram


class RoomCollector(Collector):
    """A Prometheus collector that reads the node's state at each scrape."""

    def __init__(self, node: ApiNode, app: App, gossip: GossipService) -> None:
        self._this, self._app, self._udp = node, app, gossip

    def collect(self) -> Iterable[Metric]:
        """Yield all current metrics."""
        yield from self._node()
        yield from self._engine()
        yield from self._room()
        yield from self._models()
        yield from self._gossip()
        yield from self._beacons()
        yield from self._chain()

    def _node(self) -> Iterable[Metric]:
        directory, facts, spec = view_of(self._this.models())
        me = directory.me
        info = {
            "node_id": directory.self_id,
            "name": facts.name,
            "version": facts.version,
            "model": spec.name if spec else "",
            "layers": str(me.advert.offer.layers) if me and me.advert.offer.layers else "",
            "dtype": me.advert.offer.dtype if me else "",
            "arith": me.advert.offer.arith if me else "",
        }
        yield InfoMetricFamily("meshd_node", "Who this node is and what it serves.", value=info)
        state = GaugeMetricFamily("meshd_node_state", "1 for the state this node is in.", labels=["state"])
        for name in dict.fromkeys(each.of_node for each in ModelState):
            state.add_metric([name.value], float(name == facts.state))
        yield state
        health = facts.health
        yield _gauge(
            "meshd_copies_behind",
            "Tokens of running sessions that are not yet replicated to a standby.",
            health.copies_behind,
        )
        yield _gauge("meshd_uptime_seconds", "Time since this daemon started.", facts.uptime_s)
        yield _gauge(
            "meshd_requests_in_flight", "Requests that this node is handling or forwarding.", self._app.in_flight
        )
        yield _gauge(
            "meshd_tasks", "Tasks of the daemon's event loop.", trio.lowlevel.current_statistics().tasks_living
        )
        yield _gauge("meshd_memory_available_bytes", "Memory this device has free.", health.ram_free_mb * MB)
        yield _gauge(
            "meshd_node_jammed",
            "1 while this device is overloaded, hot, or low on memory or battery.",
            health.jammed and not health.yielding,
        )
        yield _gauge("meshd_node_yielding", "1 while this node yields to other programs.", health.yielding)
        yield _gauge("meshd_warnings", "Warnings on /status.", len(facts.warnings))
        if health.battery_pct is not None:
            yield _gauge("meshd_battery_ratio", "Charge of the battery, 0 to 1.", health.battery_pct / 100)
        if health.on_ac is not None:
            yield _gauge("meshd_on_ac_power", "1 on mains, 0 on battery.", health.on_ac)
        if health.temp_c is not None:
            yield _gauge("meshd_temperature_celsius", "The hottest sensor of the CPU.", health.temp_c)

    def _engine(self) -> Iterable[Metric]:
        engines = [engine for model in self._this.models() if (engine := model.engine())]
        if not engines:
            return
        yield _gauge("meshd_layers_held", "Layers that this node serves.", sum(len(e.info.layers) for e in engines))
        definitions = {
            "queue_depth": ("meshd_engine_queue_depth", "Steps that wait for the engine."),
            "tokens_per_s": ("meshd_engine_tokens_per_second", "Rows computed lately."),
            "sessions": ("meshd_kv_sessions", "Sessions with state in the engine."),
            "kv_used_bytes": ("meshd_kv_used_bytes", "KV and boundary logs of running sessions."),
            "kv_total_bytes": ("meshd_kv_capacity_bytes", "What KV and boundary logs may take."),
        }
        healths = [engine.health() for engine in engines]
        for key, (name, text) in definitions.items():
            yield _gauge(name, text, sum(getattr(health, key) for health in healths))

    def _models(self) -> Iterable[Metric]:
        models = self._this.models()
        held = {spec.digest: len(e.info.layers) for model in models if (spec := model.spec()) and (e := model.engine())}
        definitions: dict[str, tuple[str, Callable[[Hive], float]]] = {
            "meshd_model_layers_held": ("Layers of a model that this node serves.", lambda h: held.get(h.digest, 0)),
            "meshd_model_layers_missing": ("Layers without a replica, unless the model is idle.", _lost_layers),
            "meshd_model_replicas_min": (
                "Replicas of a model's least replicated layer.",
                lambda hive: hive.min_replicas,
            ),
            "meshd_model_idle": ("1 while a model is unloaded and a request would load it.", lambda hive: hive.idle),
        }
        hives = known_models(models)
        for name, (text, value) in definitions.items():
            family = GaugeMetricFamily(name, text, labels=["model", "digest"])
            for hive in hives:
                family.add_metric([hive.model, hive.digest], value(hive))
            yield family

    def _room(self) -> Iterable[Metric]:
        directory, facts, spec = view_of(self._this.models())
        hive = hive_of(directory, facts, room_digest(directory, spec), spec)
        gone = _lost_layers(hive)
        yield _gauge("meshd_layers", "Layers of the room's model.", hive.num_layers)
        yield _gauge(
            "meshd_layers_missing", "Layers in no node's memory, as seen from here. Spares do not count.", gone
        )
        yield _gauge("meshd_layer_replicas_min", "Replicas of the least replicated layer.", hive.min_replicas)
        counts = Counter(member.reported_state for member in directory.members.values())
        members = GaugeMetricFamily("meshd_members", "Nodes known here, this one included.", labels=["state"])
        for status in NodeStatus:
            members.add_metric([str(status)], counts[status])
        yield members
        here = [m for m in directory.peers if m.is_present]
        unadmitted = sum(m.admitted is not True for m in here if m.advert.offer.layers is not None)
        yield _gauge("meshd_peers_not_admitted", "Peers with layers that this node has not verified.", unadmitted)
        yield _gauge(
            "meshd_peers_one_way",
            "Peers whose packets arrive here, but that receive none from this node.",
            sum(m.one_way for m in here),
        )
        rtt = GaugeMetricFamily("meshd_peer_round_trip_seconds", "Round trip to a peer.", labels=["peer"])
        for member in here:
            if member.rtt_ms is not None:
                rtt.add_metric([directory.label(member.node_id)], member.rtt_ms / 1000)
        yield rtt

    def _gossip(self) -> Iterable[Metric]:
        definitions = {
            "sent_datagrams": ("meshd_gossip_packets_sent", "Datagrams sent."),
            "received_datagrams": ("meshd_gossip_packets_received", "Datagrams received, refused ones included."),
            "sent_bytes": ("meshd_gossip_sent_bytes", "Bytes of datagrams sent."),
            "received_bytes": ("meshd_gossip_received_bytes", "Bytes of datagrams received."),
        }
        traffic = self._udp.traffic
        for key, (name, text) in definitions.items():
            yield CounterMetricFamily(name, text, value=traffic[key])
        yield _counters("meshd_gossip_packets_rejected", "Datagrams that were rejected.", "reason", self._udp.rejected)
        yield _counters(
            "meshd_gossip_send_errors",
            "Datagrams that the operating system failed to send.",
            "error",
            self._udp.send_errors,
        )

    def _beacons(self) -> Iterable[Metric]:
        if (beacons := self._udp.beacons) is None:
            return
        cut_off = sum(member.beacon_only for member in self._udp.members())
        yield _gauge("meshd_beacon_up", "1 while the beacon's channel works.", not beacons.fault)
        yield _gauge("meshd_peers_beacon_only", "Peers that are heard by beacon but not on the network.", cut_off)
        yield _counters("meshd_beacons", "Own beacons sent or unsent, and others accepted.", "outcome", beacons.traffic)
        yield _counters("meshd_beacons_rejected", "Beacons and lines that were dropped.", "reason", beacons.rejected)

    def _chain(self) -> Iterable[Metric]:
        definitions = {
            "failovers": ("meshd_failovers", "Routes changed during a response."),
            "hedges": ("meshd_hedges", "Route changes caused by a slow hop rather than a failed one."),
            "recoveries": ("meshd_recoveries", "Stages replaced by failover during a response."),
            "replayed_tokens": ("meshd_replayed_tokens", "Positions computed again by replacements."),
            "copied_tokens": ("meshd_copied_tokens", "Tokens restored from a replicated KV cache during failover."),
            "fetched_tokens": ("meshd_fetched_tokens", "Positions of prompts fetched from peers instead of computed."),
            "copy_sent_bytes": ("meshd_copy_sent_bytes", "Session state sent to peers."),
            "copy_received_bytes": ("meshd_copy_received_bytes", "Session state received from peers."),
            "copy_pieces_rejected": ("meshd_copy_pieces_rejected", "KV replication chunks that failed their checks."),
            "shared_products": ("meshd_shared_products", "Matrix multiplications of which a partner computed a part."),
        }
        counters = self._this.models()[0].facts().counters
        for key, (name, text) in definitions.items():
            yield CounterMetricFamily(name, text, value=counters.get(key, 0))


def _lost_layers(hive: Hive) -> int:
    return 0 if hive.idle else sum(len(gap) for gap in hive.missing)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=float(value))


def _counters(name: str, text: str, label: str, values: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(name, text, labels=[label])
    for key, value in sorted(values.items()):
        family.add_metric([key], value)
    return family
