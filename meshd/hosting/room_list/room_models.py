"""Presents the model list to the API, with each model's state, context length and preset."""

from __future__ import annotations

from collections.abc import Sequence

import trio
from msgspec import UNSET, structs

from meshd.chain.context import advertised_context
from meshd.chain.routing.offline_holders import gone_report
from meshd.config import Config
from meshd.gossip.room_list.messages import MAX_RECORDS, ListEntry, ListRecord, PullState
from meshd.gossip.room_list.service import ListService
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.room_list.left_out import LeftOut
from meshd.hosting.room_list.list_editor import ListEditor
from meshd.hosting.room_list.listed_status import HostingNode, ListedStatus, ListedStatusResolver
from meshd.hosting.room_list.readiness import Readiness
from meshd.hosting.room_list.ready_times import ReadyTimeEstimator
from meshd.models.names import find_model
from meshd.models.presets import Preset
from meshd.models.typed_names import hub_labels, labels
from meshd.status.documents import ListedEntry, NodeRemark
from meshd.status.model import ModelState, ReasonCode


class RoomModels:
    """The listed and pulled models that a request may load. It implements `OnDemand`."""

    def __init__(
        self,
        node: HostingNode,
        *,
        config: Config,
        model_list: ListService,
        hosting: HostingService,
        editor: ListEditor,
        left_out: LeftOut,
    ) -> None:
        self._node = node
        self._list = model_list
        self._hosting = hosting
        self._hosts = hosting.hosts
        self._editor = editor
        self._left_out = left_out
        self._judge = ListedStatusResolver(
            node, config=config, model_list=model_list, hosts=hosting.hosts, left_out=left_out
        )
        self._readiness = Readiness(model_list=model_list, hosting=hosting, editor=editor, judge=self._judge)
        self._first_answers = ReadyTimeEstimator(node, model_list=model_list, hosts=hosting.hosts)
        self._typed: dict[str, str] = {}

    async def known(self, *, unlisted: bool) -> Sequence[ListEntry]:
        await self._hosting.poll_store()
        listed, offered = {record.model.name for record in self._list.table.listed()}, self._editor.offered()
        known = [
            each for name, each in self._editor.known().items() if name in listed or (unlisted and name not in offered)
        ]
        return [structs.replace(each, context=self._expected_context(each)) for each in known]

    def sees(self) -> bool:
        return any(each.sees for each in self._editor.known().values())

    def shown_names(self, names: Sequence[str]) -> dict[str, str]:
        return labels(names, self._typed_names())

    def hub_names(self, names: Sequence[str]) -> dict[str, str]:
        return hub_labels(names, self._typed_names())

    def _typed_names(self) -> dict[str, str]:
        """Return the names that users typed for the room's models. A name is kept after the device that reported it leaves."""
        for _, report in reversed(self._list.reports()):  # This node's report is applied last, so it takes precedence.
            self._typed |= report.typed if report else {}
        self._typed = dict(list(self._typed.items())[-MAX_RECORDS:])
        return self._typed

    async def preset(self, model: str, digest: str) -> Preset:
        """Return the system prompt and parameters that are attached to the name ``model``.

        The lookup uses the name in the request, because several names may refer to the same weights.
        """
        if not self._hosting.presets.any():
            return Preset()
        known = self._editor.known()
        served = [name for name, offered in self._editor.offered().items() if offered == digest]
        name = find_model(model, [*known, *self._readiness.names_served()]) or next(iter(served), "")
        is_known = name in known and known[name].digest == digest
        return await self._hosting.presets.of(name, known[name].files if is_known else digest)

    def _expected_context(self, known: ListEntry) -> int:
        """Return the shortest context in tokens that any node forecasts for a model, else the model's own limit."""
        said = (report.contexts.get(known.digest) for _, report in self._list.reports() if report)
        return min(filter(None, said), default=known.context)

    def rows(self) -> list[ListedEntry]:
        """Return the rows of ``GET /mesh/models``: the listed models, followed by running and failed downloads."""
        rows = {record.model.name: self._row(record) for record in self._list.table.listed()}
        for member, report in self._list.reports():
            for pull in report.pulls if report else ():
                rows.setdefault(pull.name, _pull_row(pull, self._node.directory().label(member.node_id)))
        return list(rows.values())

    def _row(self, record: ListRecord) -> ListedEntry:
        known = record.model
        status = self._judge.status(known)
        if self._hosting.kv_types.holds(known.digest):
            status = ListedStatus(ModelState.LOADING, progress=status.progress or 0.0)
        host = self._hosts.host_of(known)
        if host and (spec := host.served.spec):
            context = host.chain.context_length(spec)
        else:
            context = advertised_context(self._node.directory(), known.digest, known.num_layers)
            context = context or self._expected_context(known)
        return ListedEntry(
            name=known.name,
            digest=known.digest,
            state=status.state,
            context_length=context,
            replicas=status.replicas,
            kv_type=self._list.table.kv_type(known.digest),
            left_out=[NodeRemark(name, why.text) for name, why in (self._left_out.reasons(known.digest) or {}).items()],
            progress=UNSET if status.progress is None else round(status.progress, 3),
            reason=status.words() or UNSET,
            reason_code=status.reason.code or UNSET,
            gone=gone_report(status.gone),
        )

    def ready_in_s(self) -> dict[str, int]:
        return self._first_answers.left_s(trio.current_time())

    def served_name(self, name: str) -> str | None:
        return self._readiness.served_name(name)

    def unload(self, name: str) -> None:
        self._editor.orders.keep_alive(name, 0.0)

    async def until_known(self, name: str) -> None:
        await self._readiness.until_known(name)

    async def until_reloaded(self, name: str, deadline_s: float | None) -> None:
        await self._readiness.until_reloaded(name, deadline_s)

    async def ready(self, name: str, deadline_s: float | None, *, may_list: bool) -> str:
        return await self._readiness.ready(name, deadline_s, may_list=may_list)


def _pull_row(pull: PullState, node: str) -> ListedEntry:
    """Return the row of ``GET /mesh/models`` for a running or failed pull on ``node``."""
    row = ListedEntry(name=pull.name, digest=None, state=ModelState.LOADING, stage=pull.stage)
    if not pull.error:
        return structs.replace(row, progress=pull.percent / 100)
    reason = f"{node}: {pull.error}"
    return structs.replace(row, state=ModelState.FAILED, reason=reason, reason_code=ReasonCode.GIVEN_UP)
