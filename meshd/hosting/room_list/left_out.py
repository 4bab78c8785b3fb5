"""Determines from the nodes' reports which of them do not serve a listed model."""

from __future__ import annotations

from typing import Final

from meshd.directory import Member, Roster
from meshd.gossip.room_list.service import ListService
from meshd.status.model import NO_Q8, NO_REASON, Reason, ReasonCode
from meshd.vocabulary import F16

_VERSION_TOO_OLD: Final = Reason(
    ReasonCode.EXCLUDED, "its meshd is older than the model list: upgrade it, or load the model there by `meshd run`"
)
_ONLY_THE_PIN: Final = Reason(
    ReasonCode.NO_ENGINE,
    "its meshd is too old for this architecture: run `meshd upgrade` there, then `meshd install gguf --llama RELEASE`",
)


class LeftOut:
    """Reports which nodes do not serve a listed model, and why. Models are identified by digest."""

    def __init__(self, roster: Roster, model_list: ListService) -> None:
        self._roster = roster
        self._list = model_list

    def reasons(self, digest: str) -> dict[str, Reason] | None:
        """Return why nodes do not serve a listed model, by node name, or None if the model is not listed."""
        name = next((each.model.name for each in self._list.table.listed() if each.model.digest == digest), None)
        if name is None:
            return None
        found = {}
        for member, report in self._list.reports():
            why = NO_REASON
            if report is not None:
                why = report.trouble(name)
            elif self._list.is_older(member) and all(offer.digest != digest for offer in member.advert.offers):
                why = _VERSION_TOO_OLD
            if why:
                found[self._roster.directory.label(member.node_id)] = why
        return found | self.without_kv_type(digest) | self.without_architecture(digest)

    def without_architecture(self, digest: str) -> dict[str, Reason]:
        """Return the nodes whose llama.cpp lacks the architecture of a model, whether or not the model is listed."""
        reports = {member.node_id: report for member, report in self._list.reports() if report is not None}
        found = {node: why for node, report in reports.items() if (why := report.trouble(digest))}
        if any(digest in (report.unpinned or ()) for report in reports.values()):
            found |= {node: _ONLY_THE_PIN for node, report in reports.items() if report.unpinned is None}
        return {self._roster.directory.label(node): why for node, why in found.items()}

    def without_kv_type(self, digest: str) -> dict[str, Reason]:
        """Return the nodes whose meshd version does not support a model's KV cache type, as a map from name to reason."""
        if self._list.table.kv_type(digest) == F16:
            return {}
        return {
            self._roster.directory.label(member.node_id): NO_Q8
            for member, _ in self._list.reports()
            if any(offer.digest == digest and not offer.has_kv_types for offer in member.advert.offers)
        }

    def others(self, digest: str) -> list[Member]:
        """Return the members that serve a listed model or are about to, each with its offer for that model selected."""
        left_out = self.reasons(digest) or {}
        label = self._roster.directory.label
        members = [member.focused(digest) for member, _ in self._list.reports()]
        return [each for each in members if label(each.node_id) not in left_out and not each.advert.draining]

    def more_will_join(self, digest: str) -> bool:
        """Return whether more nodes are about to start serving this model from the room's model list."""
        if self.reasons(digest) is None:
            return False
        return any(each.advert.offer.digest != digest for each in self.others(digest))
