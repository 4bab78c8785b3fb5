"""Estimates when models that are being pulled or loaded will be ready, from the progress that nodes report."""

from __future__ import annotations

from collections.abc import Hashable, Iterator

from meshd.directory import Member, trial_progress
from meshd.gossip.room_list.service import ListService
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.reports.hive import Hive, known_models
from meshd.hosting.room_list.listed_status import HostingNode
from meshd.planning.first_answer import TRIAL_RUN, Estimator, WaitPhase, of_load, of_pull
from meshd.planning.layout import working
from meshd.vocabulary import LayerRange


class ReadyTimeEstimator:
    """Estimates the time until each model can serve its first response. Each call also samples the progress rate."""

    def __init__(self, node: HostingNode, *, model_list: ListService, hosts: HostTable) -> None:
        self._node = node
        self._list = model_list
        self._hosts = hosts
        self._estimator = Estimator()

    def left_s(self, now: float) -> dict[str, int]:
        """Return the estimated seconds remaining, by model name. Stalled models are omitted."""
        estimates = {hive.model: self._of_layers(hive, now) for hive in known_models(self._node.models())}
        for name, member, stage in self._pulls():
            phases = of_pull(stage, member.advert.capability.capacity_mb)
            estimates[name] = self._estimator.left_s((member.node_id, name), phases, now)
        return {name: round(seconds) for name, seconds in estimates.items() if seconds is not None}

    def _pulls(self) -> Iterator[tuple[str, Member, WaitPhase]]:
        """Yield the pulls of known size, both for the model list and for this node's own models."""
        for member, report in self._list.reports():
            for pull in report.pulls if report else ():
                if pull.size_bytes and not pull.error and pull.stage != "waiting":
                    yield pull.name, member, WaitPhase(pull.stage, pull.size_bytes, pull.percent / 100)
        me = self._node.directory().me
        for slot in self._hosts.shown():
            own = slot.search.pull
            if me is not None and own.progress is not None and own.size_bytes:
                stage, share = own.progress
                yield slot.name, me, WaitPhase(stage, own.size_bytes, share)

    def _of_layers(self, hive: Hive, now: float) -> float | None:
        """Return the seconds until every missing layer is served by at least one node, or None if that is unknown."""
        size_bytes = 0 if hive.answers else self._size_bytes(hive.digest)
        if not (size_bytes and hive.missing):
            return None
        directory = self._node.directory().focused(hive.digest)
        layer_bytes = size_bytes // hive.num_layers
        trial = trial_progress(directory.members.values(), hive.digest)
        soonest: dict[int, float] = {}
        for member in working(directory):
            if (load := self._load_of(member, hive, layer_bytes)) is None:
                continue
            layers, stage = load
            answers_alone = member.advert.offer.trial is not None and len(layers) == hive.num_layers
            work: dict[Hashable, list[WaitPhase]] = {(member.node_id, hive.digest): of_load(stage)}
            if trial is not None and not answers_alone:
                # The node has loaded its layers, but cannot verify them until the model's reference outputs have been
                # recorded. Only that recording and the verification remain.
                if stage.name == "proving":
                    work.clear()
                work[hive.digest] = [WaitPhase(TRIAL_RUN, size_bytes, trial), WaitPhase("proving", stage.size_bytes)]
            times = [self._estimator.left_s(worker, phases, now) for worker, phases in work.items()]
            if None in times:
                continue
            seconds = max(filter(None, times))
            soonest |= {layer: min(seconds, soonest.get(layer, seconds)) for layer in range(layers.start, layers.end)}
        missing = [layer for gap in hive.missing for layer in range(gap.start, gap.end)]
        if all(layer in soonest for layer in missing):
            return max(soonest[layer] for layer in missing)
        return None

    def _load_of(self, member: Member, hive: Hive, layer_bytes: int) -> tuple[LayerRange, WaitPhase] | None:
        """Return the layers that a member is loading or having verified, together with the current phase, or None."""
        offer = member.advert.offer
        if offer.digest != hive.digest:
            return None
        if (loading := offer.loading) is None:
            unproven = offer.layers if member.admitted is None else None
            return None if unproven is None else (unproven, WaitPhase("proving", len(unproven) * layer_bytes))
        size_bytes = len(loading.layers) * layer_bytes
        has_begun = loading.stage != "claimed" and (loading.stage != "loading" or loading.progress > 0)
        if has_begun:
            return loading.layers, WaitPhase(loading.stage, size_bytes, loading.progress)
        return loading.layers, WaitPhase("loading" if self._has_whole(member, hive.digest) else "fetching", size_bytes)

    def _has_whole(self, member: Member, digest: str) -> bool:
        reports = (report for each, report in self._list.reports() if report and each.node_id == member.node_id)
        return any(model.digest == digest for report in reports for model in report.pulled)

    def _size_bytes(self, digest: str) -> int:
        specs = (spec for model in self._node.models() if (spec := model.spec()) and spec.digest == digest)
        listed = (record.model.size_bytes for record in self._list.table.listed() if record.model.digest == digest)
        return next((spec.weight_bytes(spec.whole) for spec in specs), 0) or next(listed, 0)
