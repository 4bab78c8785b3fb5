"""The JSON documents of the hive, the peers and this node, derived from the directory and this node's facts.

Names are always labels, unique in the room. ``nodes`` counts live members, with or without layers.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from meshd.api.coverage import hive_of, present_members, room_digest, view_of
from meshd.api.node import ApiModel, NodeFacts
from meshd.chain.context import best_route
from meshd.chain.routing.gone import gone_holders, gone_json
from meshd.chain.routing.splits import can_split
from meshd.directory import Directory, Member
from meshd.inference.engine import EngineInfo
from meshd.inference.load_progress import overall
from meshd.models.dtypes import DTYPES, file_format
from meshd.status.doctor.layers import SHARING_OUT, absent, arriving, summary
from meshd.vocabulary import MB, Advert, Demand, Endpoint, LayerRange, ModelSpec, NodeId, NodeStatus, Offer


def hive_json(directory: Directory, facts: NodeFacts, spec: ModelSpec | None, digest: str = "") -> dict[str, Any]:
    """``GET /mesh/hive``, of the model ``digest`` or the room's."""
    hive = hive_of(directory, facts, digest or room_digest(directory, spec), spec)
    present = present_members(directory.focused(hive.digest))
    serving = [member for member in present if member.advert.offer.digest == hive.digest and hive.digest]
    counted, left_out = {member.node_id for member in hive.holders}, facts.left_out(hive.digest)

    def name(member: Member) -> str:
        return directory.label(member.node_id)

    document = {
        "model": hive.model or None,
        "digest": hive.digest or None,
        "num_layers": hive.num_layers,
        "nodes": sum(_in_room(member, directory, hive.digest) for member in present),
        "stages": [[*stage.layers.json(), stage.replicas] for stage in hive.stages],
        "covered": [layers.json() for layers in hive.covered],
        "missing": [layers.json() for layers in hive.missing],
        "single": [
            [*stage.layers.json(), name(hive.holders[stage.holders[0]])] for stage in hive.stages if stage.replicas == 1
        ],
        "min_replicas": hive.min_replicas,
        "status": hive.status,
        "idle": hive.idle,
        "jammed": [name(member) for member in serving if member.health.jammed and not member.health.yielding],
        "yielding": [name(member) for member in serving if member.health.yielding],
        "loading": [
            {
                "name": name(member),
                "layers": member.advert.offer.loading.layers.json(),
                "progress": round(overall(member.advert.offer.loading), 3),
            }
            for member in serving
            if member.advert.offer.loading is not None
        ],
        "not_admitted": [
            {"name": name(member), "reason": _why_not_admitted(member)}
            for member in serving
            if member.advert.offer.layers is not None
            and member.node_id not in counted
            and (member.admitted is not True or member.incompatible is not None)
        ],
        "listed": left_out is not None,
        "left_out": [{"name": node, "reason": reason} for node, reason in (left_out or {}).items()],
        "entries": [name(member) for member in serving if member.advert.entry and not member.advert.draining],
        "others": _others(present, hive.digest),
    }
    document["arriving"] = arriving({"missing": document["missing"], "loading": _coming(serving)})
    gaps = [] if hive.idle else [LayerRange(*gap) for gap in absent(document)]
    is_own = spec is not None and spec.digest == hive.digest
    awaits_plan = is_own and bool(gaps) and not document["arriving"] and facts.state == "starting"
    words = SHARING_OUT if awaits_plan or (hive.idle and is_awaited(serving)) else summary(document)
    return {**document, "summary": words, **gone_json(gone_holders(directory, hive.digest, gaps))}


def is_awaited(members: Iterable[Member]) -> bool:
    """Whether a request or an operator waits for the model on which these members are focused."""
    residences = (member.advert.offer.residence for member in members)
    return any(residence is not None and residence.demand >= Demand.WAITING for residence in residences)


def _coming(serving: Sequence[Member]) -> list[dict[str, Any]]:
    """Layers that will soon be served: being loaded, or loaded and not yet proven."""
    found = []
    for member in serving:
        advert = member.advert
        if member.state is not NodeStatus.ALIVE or member.incompatible is not None:
            continue
        if advert.offer.loading is not None:
            found.append({"layers": advert.offer.loading.layers.json(), "progress": overall(advert.offer.loading)})
        elif advert.offer.layers is not None and not advert.draining and member.admitted is None:
            found.append({"layers": advert.offer.layers.json(), "progress": 1.0})
    return found


def _in_room(member: Member, directory: Directory, digest: str) -> bool:
    """Alive and of this model, or of none yet: an entry without layers is a node of the room too."""
    alive = member.state is NodeStatus.ALIVE or member.node_id == directory.self_id
    return alive and member.advert.may_hold(digest)


def _why_not_admitted(member: Member) -> str:
    return member.incompatible or member.admission or "not probed yet"


def _others(present: Sequence[Member], digest: str) -> list[dict[str, Any]]:
    found: dict[str, list[str]] = {}
    for offer in (offer for member in present for offer in member.advert.offers):
        if offer.digest not in ("", digest):
            found.setdefault(offer.digest, []).append(offer.model)
    return [{"model": names[0], "digest": other, "nodes": len(names)} for other, names in sorted(found.items())]


def role_of(advert: Advert) -> str:
    """entry holds the first layers, tail the last, lane all of them; an observer holds none."""
    layers = advert.offer.layers
    if layers is None:
        return "observer"
    first, last = layers.start == 0, layers.end >= advert.offer.num_layers > 0
    if first and last:
        return "lane"
    return "entry" if first else "tail" if last else "middle"


def peer_json(member: Member, directory: Directory) -> dict[str, Any]:
    """A PEER object."""
    advert = member.advert
    http = http_of(member)
    return {
        "node_id": member.node_id,
        "name": directory.label(member.node_id),
        "state": str(member.reported_state),
        "role": role_of(advert),
        "model": advert.offer.model or None,
        "digest": advert.offer.digest or None,
        "dtype": advert.offer.dtype or None,
        "arith": advert.offer.arith or None,
        "engine": engine_of(advert),
        "device": advert.capability.device,
        "num_layers": advert.offer.num_layers,
        "layers": advert.offer.layers.json() if advert.offer.layers else None,
        "generation": advert.offer.generation,
        "loading": _loading_json(advert.offer),
        "models": [_offer_json(offer, "draining" if advert.draining else _state_of(offer)) for offer in advert.offers],
        "mesh": _mesh_address(member),
        "http": f"http://{http}" if http else None,
        "epoch": advert.epoch,
        "incarnation": advert.incarnation,
        "version": advert.version,
        "wire": advert.wire,
        "incompatible": member.incompatible,
        "last_heard_s": _rounded(member.last_heard_s, 3),
        "admitted": member.admitted,
        "admission": member.admission,
        "one_way": member.one_way,
        "beacon_only": member.beacon_only,
        "rtt_ms": _rounded(member.rtt_ms, 3),
        "site": directory.label(NodeId(advert.site)) if advert.site else None,
        "far": member.far_ms > 0,
        "capacity_mb": advert.capability.capacity_mb,
        "layer_ms": round(advert.capability.layer_ms_1, 4),
        "can_split": can_split(member),
        "claim_ratio": _rounded(member.claim_ratio, 3),
        "via": member.via,
        "entry": advert.entry,
        "status": member.health.json(),
    }


def _loading_json(offer: Offer) -> dict[str, Any] | None:
    if (loading := offer.loading) is None:
        return None
    return {"layers": loading.layers.json(), "stage": loading.stage, "progress": round(loading.progress, 3)}


def _offer_json(offer: Offer, state: str) -> dict[str, Any]:
    """An entry of ``models``."""
    return {
        "model": offer.model,
        "digest": offer.digest or None,
        "dtype": offer.dtype or None,
        "layers": offer.layers.json() if offer.layers else None,
        "state": "idle" if state == "observer" and offer.residence and offer.residence.idle else state,
        "loading": _loading_json(offer),
        "num_layers": offer.num_layers,
        **({"task": offer.task} if offer.task else {}),
    }


def _state_of(offer: Offer) -> str:
    if offer.layers is not None:
        return "ready"
    if offer.loading is not None:
        return "proving" if offer.loading.stage == "proving" else "loading"
    return "observer" if offer.assigned is None else "starting"


def own_model_json(model: ApiModel) -> dict[str, Any]:
    """An entry of ``models`` in ``/status``."""
    me, facts, spec = model.directory().me, model.facts(), model.spec()
    offer = me.advert.offer if me and spec and me.advert.offer.digest == spec.digest else Offer(model.name)
    weight_mb = round(spec.weight_bytes(spec.whole) / MB) if spec else None
    pull = {"stage": facts.pull[0], "progress": facts.pull[1]} if facts.pull else None
    context = model.chain.context_length(spec) if spec and best_route(model.directory(), spec)[0] else None
    own = {"reason": facts.reason, "weight_mb": weight_mb, "context_length": context, "pull": pull}
    return {**_offer_json(offer, facts.state), **own}


def engine_of(advert: Advert) -> str | None:
    """Return the engine for the node's held or loading layers, derived from their dtype."""
    works = advert.offer.layers is not None or advert.offer.loading is not None
    return DTYPES[advert.offer.dtype].engine if works and advert.offer.dtype in DTYPES else None


def http_of(member: Member) -> Endpoint | None:
    """Return a member's HTTP address. A wildcard host is replaced by its link address."""
    http = member.advert.http
    return http.reached_at(_addresses(member)) if http is not None else None


def _mesh_address(member: Member) -> str | None:
    return next(map(str, _addresses(member)), None)


def _addresses(member: Member) -> Sequence[Endpoint]:
    """Return a member's link addresses, best first: its packets' source host, with the advertised port behind a port mapping."""
    advertised, source = member.advert.addresses, member.source
    if source is None:
        return advertised
    return (next((endpoint for endpoint in advertised if endpoint.host == source.host), source), *advertised)


def _rounded(value: float | None, digits: int) -> float | None:
    return None if value is None else round(value, digits)


def members_of(models: Sequence[ApiModel], digest: str = "") -> Directory:
    """The room with every member focused on the model ``digest``, or on its own first model if it lacks that one."""
    seen = {spec.digest: model.directory() for model in models if (spec := model.spec())}
    directory = models[0].directory()

    def focused(member: Member) -> Member:
        offered = [offer.digest for offer in member.advert.offers]
        meant = digest if digest in offered else next(iter(offered), "")
        return (seen.get(meant, directory).get(member.node_id) or member).focused(meant)

    return directory.replace(map(focused, directory.members.values()))


def peers_json(directory: Directory) -> dict[str, Any]:
    """``GET /mesh/peers``."""
    me = directory.me
    return {
        "self": peer_json(me, directory) if me else None,
        "peers": [peer_json(member, directory) for member in directory.peers],
    }


def model_json(facts: NodeFacts, spec: ModelSpec) -> dict[str, Any]:
    """``GET /mesh/model``."""
    return {
        **spec.json(),
        "format": file_format(spec.dtype),
        "quantization": facts.quantisation,
        "boundaries": spec.boundaries(facts.stride),
    }


def _engine_json(info: EngineInfo) -> dict[str, Any]:
    kernels = {"kernels": info.kernels} if info.kernels else {}
    return {"version": info.version, "build": info.build, "threads": info.threads, **kernels}


def status_json(models: Sequence[ApiModel], in_flight: int) -> dict[str, Any]:
    """``GET /status``. ``in_flight``: requests that this node owns now."""
    directory, facts, spec = view_of(models)
    me = directory.me
    layers = me.advert.offer.layers if me else None
    return {
        **facts.health.json(),
        "in_flight": max(in_flight, facts.health.in_flight),
        "node_id": directory.self_id,
        "name": directory.label(directory.self_id) if me else facts.name,
        "model": spec.name if spec else (me.advert.offer.model or None) if me else None,
        "layers": layers.json() if layers else None,
        "models": [own_model_json(model) for model in models if model.name],
        "engine": engine_of(me.advert) if me else None,
        "engine_info": next((_engine_json(engine.info) for model in models if (engine := model.engine())), None),
        "device": me.advert.capability.device if me else None,
        "state": facts.state,
        "reason": facts.reason,
        "version": facts.version,
        "uptime_s": round(facts.uptime_s, 1),
        "kv_sessions": facts.kv_sessions,
        "owned": facts.owned,
        "relayed": facts.relayed,
        **facts.channels,
        "mesh": facts.mesh,
        "mesh_ids": list(facts.mesh_ids),
        "deterministic": facts.deterministic,
        "draft": facts.draft,
        "offline": facts.offline,
        "partner": facts.partner and directory.label(facts.partner),
        "yield": facts.yields,
        "yield_reason": facts.yield_reason,
        "warnings": list(facts.warnings),
        "counters": {
            **dict.fromkeys(
                ("recoveries", "replayed_tokens", "copied_tokens", "hedges", "failovers", "rejected_datagrams"), 0
            ),
            **facts.counters,
        },
    }
