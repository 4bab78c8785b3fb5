"""Builds the report that this node sends with the model list: its stored models, and why it does not serve others."""

from __future__ import annotations

from itertools import islice

from meshd.config import Config
from meshd.directory import Roster
from meshd.gossip.room_list.messages import MAX_LISTED, ListRecord, NodeReport
from meshd.gossip.room_list.service import ListService
from meshd.hosting.engine_supply import EngineSupply
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.lifecycle.situation import Situation
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.lifecycle.wanted import takes_part
from meshd.hosting.model import footprint_of
from meshd.hosting.room_list.expected_context import ExpectedContexts
from meshd.hosting.room_list.list_editor import ListEditor
from meshd.models.names import find_model
from meshd.models.typed_names import label, to_remember
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.status.model import ENTRY_ONLY, INSTALLING, STOPPED, Reason, ReasonCode
from meshd.vocabulary import stored_name


class ListReporter:
    """Keeps the node's `NodeReport` up to date."""

    def __init__(
        self,
        roster: Roster,
        *,
        config: Config,
        model_list: ListService,
        hosting: HostingService,
        editor: ListEditor,
        engines: EngineSupply,
    ) -> None:
        self._roster = roster
        self._config = config
        self._list = model_list
        self._hosting = hosting
        self._hosts = hosting.hosts
        self._reader = hosting.reader
        self._participation = hosting.participation
        self._editor = editor
        self._engines = engines
        self._expected = ExpectedContexts()
        hosting.decided.subscribe(self._on_decision)
        editor.changed.subscribe(self._report)

    def _on_decision(self) -> None:
        self._expect_contexts()
        self._report()

    def _report(self) -> None:
        contexts = self._participation.contexts_when_stopped | self._expected.tokens
        report = NodeReport(
            pulls=self._editor.pulls(),
            pulled=self._hosting.pulled() if self._config.follows_room else (),
            contexts=dict(islice(contexts.items(), MAX_LISTED)),
            typed=self._typed(),
            presets=self._reader.presets,
            unpinned=tuple(host.digest for host in self._hosts if host.served.local and host.served.local.needs_llama),
        )
        situation = self._hosting.situation()
        problems = {record.model.name: self._problem(record, situation) for record in self._list.table.listed()}
        for host in self._hosts:
            if host.serving.unknown_architecture and len(problems) < MAX_LISTED:
                problems[host.digest] = Reason(ReasonCode.NO_ENGINE, host.serving.unknown_architecture)
        self._list.report(report.with_reasons(problems))

    def _typed(self) -> dict[str, str]:
        """Return a map from each full model name to the name that a user typed for it on this device.

        Names in the node's settings take precedence.
        """
        typed = dict(self._reader.typed)
        served = [stored_name(slot.name) for slot in self._hosts.shown()]
        for given in map(stored_name, self._config.models):
            name = find_model(given, served)
            if name is not None and (name in typed or label(name, given) != name):
                typed[name] = to_remember(name, given, typed)
        return dict(list(typed.items())[-MAX_LISTED:])

    def _expect_contexts(self) -> None:
        """Update the context length forecasts of the models that are downloaded but not being served."""
        served = {host.digest for host in self._hosts}
        stored = islice(self._reader.snapshot.models.values(), MAX_LISTED)
        kv_type = self._list.table.kv_type
        unserved = (each.with_kv_type(kv_type(each.spec.digest)) for each in stored if each.spec.digest not in served)
        pulled = [footprint_of(each.within(self._config.context)) for each in unserved]
        loaded = [host.serving.replica for host in self._hosts if not (host.residence and host.residence.idle)]
        self._expected.replan(pulled, [replica.footprint for replica in loaded if replica], self._room_for)

    def _room_for(self, digest: str) -> Room:
        """Return the devices that would serve a listed model: this node, and peers that have no configured models."""
        me = self._roster.self_id
        reports = [(member, report) for member, report in self._list.reports() if report]
        willing = [
            each for each, _ in reports if each.node_id == me or all(offer.private for offer in each.advert.offers)
        ]
        having = {each.node_id for each, report in reports if any(model.digest == digest for model in report.pulled)}
        return Room.of_members(willing, ElectionSettings.of(self._config), digest).with_ample_disks({me, *having})

    def _problem(self, record: ListRecord, situation: Situation) -> Reason:
        """Return why this node does not serve a listed model, including the remedy, or `NO_REASON` if it does or may."""
        if self._participation.is_stopped(record):
            return STOPPED
        slot = self._hosts.slot_of(record.model)
        unfetched = self._participation.why_unfetched(record.model.name)
        if slot is not None:
            serves_other_files = bool(unfetched) and slot.digest != record.model.digest
            return unfetched if serves_other_files else self._problem_in(slot)
        if not takes_part(record, situation):
            flag = "--no-room-models" if self._config.room_models is False else "--model or --layers"
            return Reason(ReasonCode.EXCLUDED, f"it was started with {flag}: start it with --room-models")
        return self._participation.declined(record) or unfetched

    def _problem_in(self, slot: Slot) -> Reason:
        if slot.host is None:
            return slot.refusal
        if self._config.capacity_mb == 0:
            return ENTRY_ONLY
        lacking = slot.host.serving.lacking
        if not lacking:
            return slot.host.serving.obstacle
        if slot.host.serving.unknown_architecture:
            return Reason(ReasonCode.NO_ENGINE, lacking)
        obstacle = self._engines.obstacle()
        if not obstacle:
            return INSTALLING
        return Reason(ReasonCode.NO_ENGINE, f"{lacking}; it does not do so by itself: {obstacle}")
