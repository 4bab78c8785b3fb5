"""Builds the hive, peers and status documents from the member directory and this node's state.

Node names are always labels, which are unique in the room. ``nodes`` counts live members, with or without layers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from msgspec import UNSET, structs

from meshd.chain.context import best_route, context_after_failure, context_with_q8
from meshd.chain.routing.offline_holders import gone_holders, gone_report
from meshd.chain.routing.splits import can_split
from meshd.directory import Directory, Member, trial_progress
from meshd.hosting.hosted_model import HostedModel, NodeFacts
from meshd.hosting.reports import spare_report
from meshd.hosting.reports.hive import Hive, hive_of, present_members, room_digest, view_of
from meshd.inference.engine import Engine, EngineInfo
from meshd.inference.load_progress import overall
from meshd.models.dtypes import DTYPES, file_format
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.status.coverage import Arrival, arriving
from meshd.status.documents import (
    EngineReport,
    GpuReport,
    HiveDocument,
    LoadingNode,
    LoadReport,
    ModelEntry,
    NodeRemark,
    OtherModel,
    OwnModel,
    PeerEntry,
    PeerHealth,
    PeersDocument,
    PlacementRow,
    PullReport,
    StatusDocument,
)
from meshd.status.model import DRAINED, NO_REASON, HostFacts, ModelState, judge
from meshd.status.remote import open_port
from meshd.status.trial_obstacles import trial_obstacles
from meshd.vocabulary import MB, Advert, Demand, Endpoint, ModelSpec, NodeId, Offer

# A model's status shows this summary while its layers have not been assigned to nodes yet.
_ASSIGNING_LAYERS_SUMMARY: Final = "loading: the devices are sharing its layers out"
_ALWAYS_REPORTED_COUNTERS: Final = (
    "recoveries",
    "replayed_tokens",
    "copied_tokens",
    "hedges",
    "failovers",
    "rejected_datagrams",
)


def hive_document(directory: Directory, facts: NodeFacts, spec: ModelSpec | None, digest: str = "") -> HiveDocument:
    """Build the response of ``GET /mesh/hive`` for the model with this digest, or else for the default model."""
    hive = hive_of(directory, facts, digest or room_digest(directory, spec), spec)
    present = present_members(directory.focused(hive.digest))
    serving = [member for member in present if member.advert.offer.digest == hive.digest and hive.digest]
    left_out = facts.left_out(hive.digest)
    unused = left_out or facts.without_architecture(hive.digest)
    trial = trial_progress(serving, hive.digest)
    loads = _coming(serving)

    def name(member: Member) -> str:
        return directory.label(member.node_id)

    no_trial = {name(member): member.advert.offer.no_trial for member in serving if member.advert.offer.no_trial}
    is_own = spec is not None and spec.digest == hive.digest
    after_failure, context = context_after_failure(directory, hive.digest, hive.num_layers, spec if is_own else None)
    document = HiveDocument(
        model=hive.model or None,
        digest=hive.digest or None,
        num_layers=hive.num_layers,
        nodes=sum(_in_room(member, directory, hive.digest) for member in present),
        stages=[(stage.layers.start, stage.layers.end, stage.replicas) for stage in hive.stages],
        spare_replicas=_spare_replicas(hive),
        covered=list(hive.covered),
        missing=list(hive.missing),
        single=[
            (stage.layers.start, stage.layers.end, name(hive.holders[stage.holders[0]]))
            for stage in hive.stages
            if stage.replicas == 1
        ],
        without=[(directory.label(node), slowdown) for node, slowdown in hive.slowdowns(directory).items()],
        context_after_failure=after_failure,
        context_before_failure=context if 0 < after_failure < context else UNSET,
        min_replicas=hive.min_replicas,
        status=hive.status,
        idle=hive.idle,
        jammed=[name(member) for member in serving if member.health.jammed and not member.health.yielding],
        yielding=[name(member) for member in serving if member.health.yielding],
        loading=[
            LoadingNode(
                name(member), member.advert.offer.loading.layers, round(overall(member.advert.offer.loading), 3)
            )
            for member in serving
            if member.advert.offer.loading is not None
        ],
        not_admitted=[NodeRemark(name(member), _why_not_admitted(member)) for member in _not_admitted(hive, serving)],
        listed=left_out is not None,
        left_out=[NodeRemark(node, reason.text) for node, reason in unused.items()],
        entries=[name(member) for member in serving if member.advert.entry and not member.advert.draining],
        others=_others(present, hive.digest),
        arriving=arriving(hive.missing, [*loads, *spare_report.starting(directory, hive, loads)]),
        spares=list(spare_report.spares(directory, hive)) or UNSET,
        trial=UNSET if trial is None else trial,
        no_trial=trial_obstacles(no_trial, is_running=trial is not None) or UNSET,
        spare_pending=list(spare_report.pending(directory, hive)) or UNSET,
        no_spare=list(spare_report.no_spare(directory, hive)) or UNSET,
    )
    gaps = [] if hive.idle else document.absent
    awaits_plan = is_own and bool(gaps) and not document.arriving and facts.state == ModelState.STARTING
    awaits_memory = hive.idle and is_awaited(serving)
    summary = _ASSIGNING_LAYERS_SUMMARY if awaits_plan or awaits_memory else document.summarised()
    return structs.replace(
        document,
        summary=summary,
        from_disk=document.runs_from_disk or UNSET,
        loaded=round(document.loaded_share, 3) if document.arriving else UNSET,
        gone=gone_report(gone_holders(directory, hive.digest, gaps)),
    )


def _spare_replicas(hive: Hive) -> list[tuple[int, int, int]]:
    """Return (start, end, number of on-disk fallbacks) for each stage and for each range of missing layers."""
    runs = {stage.layers: [hive.holders[at].node_id for at in stage.holders] for stage in hive.stages}
    runs |= {gap: [] for gap in hive.missing}
    return [(layers.start, layers.end, hive.spare_replicas(layers, runs[layers])) for layers in sorted(runs)]


def is_awaited(members: Iterable[Member]) -> bool:
    """Return whether a request or an operator is waiting for the model that these members offer."""
    residences = (member.advert.offer.residence for member in members)
    return any(residence is not None and residence.demand >= Demand.WAITING for residence in residences)


def _coming(serving: Sequence[Member]) -> list[Arrival]:
    """Return the layers that will soon be served, because they are loading or awaiting verification."""
    found = []
    for member in serving:
        advert = member.advert
        if not member.is_available:
            continue
        if advert.offer.loading is not None:
            found.append(Arrival(advert.offer.loading.layers, overall(advert.offer.loading)))
        elif advert.offer.layers is not None and member.admitted is None:
            found.append(Arrival(advert.offer.layers, 1.0))
    return found


def _in_room(member: Member, directory: Directory, digest: str) -> bool:
    """Return whether a member is alive, and serves either this model or no model yet. It need not hold any layers."""
    alive = member.is_alive or member.node_id == directory.self_id
    return alive and member.advert.may_hold(digest)


def _not_admitted(hive: Hive, serving: Sequence[Member]) -> list[Member]:
    """Return the members whose layers do not count, because they are unverified or incompatible."""
    counted = {member.node_id for member in hive.holders}
    uncounted = [each for each in serving if each.advert.offer.layers is not None and each.node_id not in counted]
    return [member for member in uncounted if member.admitted is not True or member.incompatible is not None]


def _why_not_admitted(member: Member) -> str:
    return member.incompatible or member.admission or "not probed yet"


def _others(present: Sequence[Member], digest: str) -> list[OtherModel]:
    found: dict[str, list[str]] = {}
    for offer in (offer for member in present for offer in member.advert.offers):
        if offer.digest not in ("", digest):
            found.setdefault(offer.digest, []).append(offer.model)
    return [OtherModel(names[0], other, len(names)) for other, names in sorted(found.items())]


def role_of(advert: Advert) -> str:
    """Return a node's role in the pipeline.

    An "entry" holds the first layers, a "tail" the last, and a "middle" neither. A "lane" holds all layers, and an
    "observer" holds none.
    """
    layers = advert.offer.layers
    if layers is None:
        return "observer"
    first, last = layers.start == 0, layers.end >= advert.offer.num_layers > 0
    if first and last:
        return "lane"
    return "entry" if first else "tail" if last else "middle"


def peer_entry(member: Member, directory: Directory) -> PeerEntry:
    """Build a member's entry in the response of ``/mesh/peers``."""
    advert = member.advert
    http = http_of(member)
    return PeerEntry(
        node_id=member.node_id,
        name=directory.label(member.node_id),
        state=str(member.reported_state),
        role=role_of(advert),
        model=advert.offer.model or None,
        digest=advert.offer.digest or None,
        dtype=advert.offer.dtype or None,
        arith=advert.offer.arith or None,
        engine=engine_of(advert),
        device=advert.capability.device,
        num_layers=advert.offer.num_layers,
        layers=advert.offer.layers,
        spare=sorted(spare.layers for spare in advert.offer.spares if spare.proven),
        spare_token_ms=_spare_token_ms(advert.offer),
        generation=advert.offer.generation,
        loading=_load_report(advert.offer),
        models=[_model_entry(offer, _advertised_state(advert, offer), advert) for offer in advert.offers],
        mesh=_mesh_address(member),
        http=url_address(advert, http).url(https=advert.https) if http else None,
        http_direct=http.url(https=True) if http and advert.https_host else UNSET,
        epoch=advert.epoch,
        incarnation=advert.incarnation,
        version=advert.version,
        wire=advert.wire,
        incompatible=member.incompatible,
        last_heard_s=_rounded(member.last_heard_s, 3),
        admitted=member.admitted,
        admission=member.admission,
        blocked=member.blocked or UNSET,
        one_way=member.one_way,
        reached_through=directory.label(member.gateway) if member.gateway else UNSET,
        behind_nat=member.behind_nat or UNSET,
        black_holes=list(map(directory.label, advert.black_holes)) or UNSET,
        beacon_only=member.beacon_only,
        rtt_ms=_rounded(member.rtt_ms, 3),
        link_bytes_per_s=round(member.bytes_per_s) if member.bytes_per_s else UNSET,
        site=directory.label(NodeId(advert.site)) if advert.site else None,
        far=member.far_ms > 0,
        capacity_mb=advert.capability.capacity_mb,
        gpus=[GpuReport(gpu.size_mb, gpu.mb_per_s) for gpu in advert.capability.gpus],
        ram_mb_per_s=advert.capability.ram_mb_per_s,
        layer_ms=round(advert.capability.layer_ms_1, 4),
        can_split=can_split(member),
        claim_ratio=_rounded(member.claim_ratio, 3),
        via=member.via,
        entry=advert.entry,
        status=PeerHealth(**member.health.json()),
    )


def _spare_token_ms(offer: Offer) -> list[float]:
    proven = sorted((spare for spare in offer.spares if spare.proven), key=lambda spare: spare.layers)
    return [round(spare.layer_ms_1 * len(spare.layers), 1) for spare in proven]


def _load_report(offer: Offer) -> LoadReport | None:
    if offer.loading is None:
        return None
    return LoadReport(layers=offer.loading.layers, stage=offer.loading.stage, progress=round(offer.loading.progress, 3))


def _model_entry(offer: Offer, state: ModelState, advert: Advert | None) -> ModelEntry:
    return ModelEntry(
        model=offer.model,
        digest=offer.digest or None,
        dtype=offer.dtype or None,
        layers=offer.layers,
        state=state,
        loading=_load_report(offer),
        num_layers=offer.num_layers,
        disk_mb=advert.focused(offer.digest).capability.disk_mb if advert and offer.digest else None,
        task=offer.task or UNSET,
        kv_type=offer.kv_type if offer.has_kv_types else UNSET,
    )


def _advertised_state(advert: Advert, offer: Offer) -> ModelState:
    """Derive the state of a member's model from its advertisement. A load counts only if the member serves no layers."""
    serves = offer.layers is not None
    facts = HostFacts(
        draining=DRAINED if advert.draining else NO_REASON,
        serves=serves,
        loading=None if serves else offer.loading,
        expects_layers=offer.assigned is not None,
        residence=offer.residence,
    )
    return judge(facts).state


def _own_model(model: HostedModel) -> OwnModel:
    me, facts, spec = model.directory().me, model.facts(), model.spec()
    offer = me.advert.offer if me and spec and me.advert.offer.digest == spec.digest else Offer(model.name)
    with_q8 = context_with_q8(model.directory(), spec) if spec and facts.may_have_q8 else 0
    return OwnModel(
        **structs.asdict(_model_entry(offer, facts.status.state, me.advert if me else None)),
        reason=facts.status.reason.text,
        reason_code=facts.status.reason.code,
        weight_mb=round(spec.weight_bytes(spec.whole) / MB) if spec else None,
        context_length=model.chain.context_length(spec) if spec and best_route(model.directory(), spec)[0] else None,
        context_with_q8=with_q8 or UNSET,
        pull=PullReport(*facts.pull) if facts.pull else None,
        placement=_placement(model.engine()),
    )


def _placement(engine: Engine | None) -> list[PlacementRow]:
    """Return which weights are currently on each GPU and on the CPU. Weights may have moved since they were loaded."""
    shares = (engine.health().placement or engine.info.placement) if engine else ()
    return [PlacementRow(share.device, share.weights_mb, share.holds) for share in shares]


def engine_of(advert: Advert) -> str | None:
    """Return the engine for the node's held or loading layers, derived from their dtype."""
    works = advert.offer.layers is not None or advert.offer.loading is not None
    return DTYPES[advert.offer.dtype].engine if works and advert.offer.dtype in DTYPES else None


def http_of(member: Member) -> Endpoint | None:
    """Return a member's HTTP address.

    A wildcard host is replaced by the host of the member's mesh address, unless that address belongs to its NAT router.
    """
    http = member.advert.http
    own = [each for each in _addresses(member) if each in member.advert.addresses or not each.is_public]
    return http.reached_at(own) if http is not None else None


def url_address(advert: Advert, http: Endpoint) -> Endpoint:
    """Return a member's HTTP address with the host that its HTTPS certificate covers."""
    return Endpoint(advert.https_host or http.host, http.port)


def _mesh_address(member: Member) -> str | None:
    return next(map(str, _addresses(member)), None)


def _addresses(member: Member) -> Sequence[Endpoint]:
    """Return a member's mesh addresses, best first.

    The best is the source address of its packets. If the member advertises that host, the advertised port is used,
    because it may be a port mapping.
    """
    advertised, source = member.advert.addresses, member.source
    if source is None:
        return advertised
    return (next((endpoint for endpoint in advertised if endpoint.host == source.host), source), *advertised)


def _rounded(value: float | None, digits: int) -> float | None:
    return None if value is None else round(value, digits)


def members_of(models: Sequence[HostedModel], digest: str = "") -> Directory:
    """Return a directory that shows each member's offer for the model ``digest``, or else for its first model."""
    seen = {spec.digest: model.directory() for model in models if (spec := model.spec())}
    directory = models[0].directory()

    def focused(member: Member) -> Member:
        offered = [offer.digest for offer in member.advert.offers]
        meant = digest if digest in offered else next(iter(offered), "")
        return (seen.get(meant, directory).get(member.node_id) or member).focused(meant)

    return directory.replace(map(focused, directory.members.values()))


def peers_document(directory: Directory) -> PeersDocument:
    """Build the document of ``GET /mesh/peers``."""
    me = peer_entry(directory.me, directory) if directory.me else None
    return PeersDocument(me, [peer_entry(member, directory) for member in directory.peers])


def model_json(facts: NodeFacts, spec: ModelSpec) -> dict[str, Any]:
    """Return the body of ``GET /mesh/model``."""
    return {
        **spec.json(),
        "format": file_format(spec.dtype),
        "quantization": facts.quantisation,
        "kv_type": kv_type_of(spec),
        "boundaries": spec.boundaries(facts.stride),
    }


def _engine_report(info: EngineInfo) -> EngineReport:
    return EngineReport(
        version=info.version,
        build=info.build,
        threads=info.threads,
        kernels=info.kernels or UNSET,
        library=info.library or UNSET,
        kv_type=info.kv_type,
    )


def status_document(models: Sequence[HostedModel], in_flight: int) -> StatusDocument:
    """Build the document of ``GET /status``. ``in_flight`` counts the running requests for which this is the entry node."""
    directory, facts, spec = view_of(models)
    me = directory.me
    health = replace(facts.health, in_flight=max(in_flight, facts.health.in_flight))
    gateways = [member for member in directory.members.values() if member.advert.outside]
    return StatusDocument(
        **health.json(),
        node_id=directory.self_id,
        name=directory.label(directory.self_id) if me else facts.name,
        model=spec.name if spec else (me.advert.offer.model or None) if me else None,
        layers=me.advert.offer.layers if me else None,
        models=[_own_model(model) for model in models if model.name],
        engine=engine_of(me.advert) if me else None,
        engine_info=next((_engine_report(engine.info) for model in models if (engine := model.engine())), None),
        device=me.advert.capability.device if me else None,
        state=facts.state,
        reason=facts.status.reason.text,
        reason_code=facts.status.reason.code,
        version=facts.version,
        uptime_s=round(facts.uptime_s, 1),
        kv_sessions=facts.kv_sessions,
        owned=facts.owned,
        relayed=facts.relayed,
        reading=list(facts.reading),
        last_read=list(facts.last_read),
        mdns=facts.channels["mdns"],
        beacon=facts.channels["beacon"],
        mesh=facts.mesh,
        mesh_ids=list(facts.mesh_ids),
        room_url=facts.room_url,
        deterministic=facts.deterministic,
        draft=facts.draft,
        offline=facts.offline,
        cache_disk_mb="auto" if facts.cache_disk_mb is None else facts.cache_disk_mb,
        partner=facts.partner and directory.label(facts.partner),
        yields=facts.yields,
        yield_reason=facts.yield_reason,
        memory=facts.memory() if facts.memory else UNSET,
        warnings=list(facts.warnings),
        damage=list(facts.damage),
        open_ports=[open_port(directory.label(each.node_id), each.advert) for each in gateways] or UNSET,
        home_unreachable=facts.home_unreachable or UNSET,
        counters={**dict.fromkeys(_ALWAYS_REPORTED_COUNTERS, 0), **facts.counters},
    )
