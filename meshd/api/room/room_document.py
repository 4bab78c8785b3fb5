"""``GET /mesh/room`` and ``GET /mesh/targets``: the whole room in one document, for dashboards and for Prometheus.

A dashboard polls every second, and ten of them may be open: the document is cached for `CACHE_TTL_S`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import trio
from msgspec import UNSET, structs

from meshd.api.http.message import dump_json
from meshd.api.node import ApiNode, OnDemand
from meshd.directory import Member
from meshd.hosting.reports.hive import view_of
from meshd.hosting.reports.views import hive_document, http_of, members_of, peers_document, role_of, url_address
from meshd.planning.capacity import usual_weights_mb
from meshd.status.doctor.diagnosis import diagnose
from meshd.status.doctor.evidence import Documents
from meshd.status.documents import RoomDocument, StatusDocument, to_json

CACHE_TTL_S: Final = 0.5
MAX_RECENT_EVENTS: Final = 60


class RoomDocumentCache:
    """Builds the cluster overview for ``GET /mesh/room``, and caches it briefly."""

    def __init__(self, node: ApiNode, status: Callable[[], StatusDocument], on_demand: OnDemand | None = None) -> None:
        self._node, self._on_demand = node, on_demand
        self._status = status
        self._made: dict[tuple[str, bool], tuple[float, bytes]] = {}

    def body(self, digest: str = "", *, events: bool) -> bytes:
        """Return the document as JSON, with or without the latest ``events``."""
        now = trio.current_time()
        self._made = {key: made for key, made in self._made.items() if now - made[0] < CACHE_TTL_S}
        if (digest, events) not in self._made:
            self._made[digest, events] = now, dump_json(to_json(self._document(digest, events=events)))
        return self._made[digest, events][1]

    def _document(self, digest: str, *, events: bool) -> RoomDocument:
        models = self._node.models()
        hive = hive_document(*view_of(models, digest), digest)
        others = [hive_document(*view_of(models, other.digest), other.digest) for other in hive.others]
        listed = self._on_demand.rows() if self._on_demand else []
        names = {each.model for each in (hive, *others) if each.model} | {row.name for row in listed}
        recent = self._node.events.recent
        room = RoomDocument(
            t=round(time.time(), 3),
            status=self._status(),
            peers=peers_document(members_of(models, hive.digest or "")),
            hive=hive,
            other_hives=others,
            room_models=listed,
            typed_names=self._on_demand.shown_names(sorted(names)) if self._on_demand else {},
            routing=self._node.routing(None),
            what_if=hive.sole_holders,
            events=recent,
        )
        findings = diagnose(Documents.of(room, usual_weights_mb))
        return structs.replace(room, findings=findings, events=recent[-MAX_RECENT_EVENTS:] if events else UNSET)


def targets(members: Sequence[Member], label: Callable[[Member], str]) -> list[dict[str, Any]]:
    """Return a Prometheus HTTP service discovery target for each node that has not left the cluster.

    Failed nodes are included, so that Prometheus' ``up`` metric reports them as down.
    """
    found = []
    for member in members:
        endpoint = http_of(member)
        if endpoint is None or member.has_left:
            continue
        labels = {
            "node": label(member),
            "node_id": member.node_id,
            "__meta_meshd_state": str(member.reported_state),
            "__meta_meshd_model": member.advert.offer.model,
            "__meta_meshd_role": role_of(member.advert),
            "__meta_meshd_version": member.advert.version,
        }
        if member.advert.https:
            labels["__scheme__"] = "https"
        found.append({"targets": [str(url_address(member.advert, endpoint))], "labels": labels})
    return found
