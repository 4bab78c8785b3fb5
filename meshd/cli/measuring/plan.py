"""``meshd elect`` and ``meshd plan``: compute layer assignments for a live or a hypothetical room."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.table import Table

from meshd import config, user_text
from meshd.cli.measuring.plan_devices import ThisDevice, as_served, rooms_for, seen_room
from meshd.cli.measuring.plan_failure import failure_cost
from meshd.cli.measuring.plan_header import from_header
from meshd.cli.measuring.plan_speed import PlannedDrafter, faster_settings, plan_speed
from meshd.cli.models import sibling
from meshd.cli.models.ps import loaded_models
from meshd.cli.pulling.pull import ensure
from meshd.cli.shared import background, speed
from meshd.cli.shared.common import Json, NodeUrl, StateDir, console, state_dir
from meshd.cli.shared.kv_type import KvTypeOption
from meshd.cli.shared.reach import connect, default_url, returning
from meshd.cli.shared.reports import peers_of
from meshd.cli.shared.seen_room import SeenRoom
from meshd.cli.shared.speed import Speedup
from meshd.errors import DoesNotFit, LocalError, UsageError
from meshd.hosting.model import footprint_of
from meshd.hosting.replica.placement import cpu_placement
from meshd.models.dtypes import DTYPES
from meshd.models.sizes.kv_budget import RecurrentSpec, SlidingWindow, WindowedSpec, kv_type_of, with_kv_type
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.planning.assign import REASON_LABELS, assign, smallest_layer_mb
from meshd.planning.capacity import MAX_CAPACITY_MB, sane_ms
from meshd.planning.footprint import Footprint, cut_note
from meshd.planning.forecast import ModelPlan, RoomPlan, plan_models
from meshd.planning.forecast import plan as plan_room
from meshd.planning.room import Room, RoomDevice, takes_part
from meshd.planning.settings import ElectionSettings
from meshd.planning.verdict import Fits, Shortage, TooLarge, judge
from meshd.status.documents import ModelEntry, PeerEntry
from meshd.vocabulary import F16, MAX_KV_RESERVE, MAX_MODELS, Q8, ModelSpec, NodeId

EXIT_FULLY_REPLICATED = (
    3  # `meshd elect` exits with this status if every layer already has its target number of replicas.
)
# This is the width of the plan's table, excluding the node names and the layer chart.
_TEXT_COLUMNS = 52
_MAX_COLUMNS = 100  # A plan is at most this wide, even in a pipe or a wider terminal.
# `meshd elect` uses this placeholder id for the hypothetical additional device.
_NEW_DEVICE_ID = NodeId("f" * 32)


def _capacity(given: object) -> int:
    try:
        found = user_text.parse_mb(str(given))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if found > MAX_CAPACITY_MB:
        raise typer.BadParameter(f"{found} MB exceeds the maximum of {MAX_CAPACITY_MB}")
    return found


def elect(
    url: NodeUrl = None,
    state: StateDir = None,
    seed: Annotated[str | None, typer.Option("--seed", help="Another name for --url.")] = None,
    capacity_mb: Annotated[
        int | None,
        typer.Option(
            "--capacity-mb",
            parser=_capacity,
            metavar="N",
            help="Memory in MB (2^20 bytes), or as 2GB; default: this device's.",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Print which layers an additional device should load in a running room. Changes nothing.

    Exit with 3 if every layer has its replicas already, 1 if the device is too small for one layer.
    """
    urls = [seed] if seed is not None else url or [default_url(state)]
    with connect(urls, state, timeout_s=10, flag="--url" if seed is None else "--seed") as room:
        model = room.get("/mesh/model")
        spec = with_kv_type(spec_of(model), model.get("kv_type", F16))
        settings = ElectionSettings(stride=tuple(model["boundaries"][1:-1]) if model.get("boundaries") else 1)
        if not 0 < spec.num_layers == len(spec.layer_bytes):
            raise LocalError(
                f"{urls[0]}: the model's description is invalid ({len(spec.layer_bytes)} layer_bytes of "
                f"{spec.num_layers} layers); check that this address is a meshd node"
            )
        document = peers_of(room)
    if capacity_mb is None:
        engine = DTYPES[spec.dtype].engine if spec.dtype in DTYPES else ""
        capacity_mb = cpu_placement(config.Config(), engine).capacity_mb
    devices = [*devices_of(document.everybody, spec.digest), RoomDevice(_NEW_DEVICE_ID, capacity_mb, sane_ms(0))]
    decision = assign(spec, devices, settings)[_NEW_DEVICE_ID]
    if as_json:
        layers = decision.layers.json() if decision.layers else None
        typer.echo(json.dumps({"layers": layers, "why": decision.why, "capacity_mb": capacity_mb}))
    if decision.layers is None:
        need_mb = smallest_layer_mb(spec, settings)
        raise DoesNotFit(
            f"{capacity_mb} MB are too small for one layer of {spec.name}: {need_mb - capacity_mb} MB short "
            f"({need_mb} needed); give the device more memory, or choose a smaller model"
        )
    if not as_json:
        typer.echo(str(decision.layers))
    if decision.why == "extra":
        raise typer.Exit(EXIT_FULLY_REPLICATED)


def plan(
    command: typer.Context,
    model: Annotated[
        list[str] | None,
        typer.Argument(
            help="One or more model names. If one is absent, only its GGUF header is fetched; other formats are pulled. "
            "hash:L,layer_mb=M is a test model with L layers of M MB."
        ),
    ] = None,
    nodes: Annotated[
        str | None,
        typer.Option(
            "--nodes", help="Each device's memory for weights in MB, such as 2400,2400,8000; default: this room."
        ),
    ] = None,
    speeds: Annotated[str, typer.Option("--speeds", help="Relative speeds of the devices, such as 1,1,2.")] = "",
    without: Annotated[
        int | None, typer.Option("--without", help="Show what happens if this device fails (1 is the first device).")
    ] = None,
    kv_reserve: Annotated[
        float | None,
        typer.Option(
            "--kv-reserve",
            min=0,
            max=MAX_KV_RESERVE,
            help="Fraction of each device's memory reserved for the context (KV cache); default: 0 with --nodes.",
        ),
    ] = None,
    kv_type: KvTypeOption = None,
    draft: Annotated[
        str | None,
        typer.Option(
            "--draft",
            help="The draft model (a small model that speeds up generation) to include: "
            "auto, off or a name; default: this device's setting.",
        ),
    ] = None,
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Preview how a model would be sharded across this room's devices, or those in --nodes, and estimate its speed.

    It also says what a node failure would cost.
    Without MODEL, it plans the room's models that are stored on this device."""
    seen = seen_room(url, state) if nodes is None else None
    capacities = _numbers("--nodes", nodes or "", 0.0, MAX_CAPACITY_MB, user_text.parse_mb)
    relative = _numbers("--speeds", speeds, 1e-9, 1e9)
    if seen is None:  # Validate the arguments before downloading anything.
        _check_nodes(len(capacities), relative, without)
    model = model or _default_models(url, state, as_json=as_json)
    _check_models(model, draft)
    context = seen.config.context if seen else None
    found_here = (_local(command, name, state, seen, as_json=as_json).within(context) for name in model)
    models = list({local.spec.digest: _typed(local, kv_type, seen) for local in found_here}.values())
    here = ThisDevice(state, models[0])
    rooms, names = _rooms_and_names(models, seen, here, capacities)
    _check_nodes(len(names), relative, without)
    settings = rooms[0].settings if kv_reserve is None else replace(rooms[0].settings, kv_reserve=kv_reserve)
    rooms = [replace(room.with_speeds(relative), settings=settings) for room in rooms]
    gone = without - 1 if without is not None else None
    if not as_json:
        _print_heading(without, is_of_room=bool(seen and seen.peers.present))
    if len(models) > 1:
        plans = plan_models(list(zip(rooms, map(footprint_of, models), strict=True)), without=gone)
        _show_models(plans, names, without, as_json=as_json)
        return
    room = rooms[0]
    footprint = footprint_of(models[0])
    spec = footprint.spec
    small = sibling.planned_draft(models[0], draft, state_dir(state), devices=len(names))
    planned = partial(plan_room, model=footprint, without=gone, draft=small)
    found = planned(room)
    more = planned(room.with_one_more()) if without is None else None
    speedup = speed.in_plan(models[0], found, more, relative) if more else None
    timed = [as_served(device, seen.peer(device.node_id) if seen else None, spec) for device in room.devices]
    pace_of = partial(
        plan_speed,
        spec,
        named=list(zip(names, timed, strict=True)),
        relative=relative,
        peers={seen.name(peer.node_id): peer for peer in seen.peers.peers} if seen else {},
        own_name=seen.name(seen.own_id) if seen and seen.is_here else "",
        own_mb_per_s=lambda: here.ram_mb_per_s,
        drafter=_drafter(models[0], small, found, draft or here.settings.draft),
    )
    pace = pace_of(found)
    with_q8 = _context_with_q8(models[0], found, room, seen, planned)
    failure = failure_cost(models[0], found, names, here.settings)
    if as_json:
        gains = {
            "one_more_device": asdict(speedup) if speedup else None,
            "draft": small and small.spec.name,
            "context_with_q8": with_q8,
            "failure": asdict(failure) if failure else None,
        }
        typer.echo(
            json.dumps({**_document(spec, found, names), "without": without, "speed": pace.json(), **gains}, indent=2)
        )
    else:
        _draw(spec, found, names, with_q8)
        if found.covered:
            faster = faster_settings(pace, settings, lambda other: pace_of(planned(replace(room, settings=other))))
            _say(*pace.lines(), *faster)
        if failure:
            _say(*failure.lines(found.context))
        _print_draft(small, found, names)
        _print_gains(found, more, speedup)
    if not found.covered:
        raise LocalError(f"{spec.name}: {_short(found, judge(room, footprint))}")


def _rooms_and_names(
    models: Sequence[LocalModel], seen: SeenRoom | None, here: ThisDevice, capacities: Sequence[float]
) -> tuple[list[Room], list[str]]:
    """Return the room to plan each model for, and the names of its devices. Those of `--nodes` are numbered."""
    if seen is None:
        rooms = [Room.of_sizes(capacities, ElectionSettings(kv_reserve=0.0))] * len(models)
        return rooms, [str(number) for number in range(1, len(capacities) + 1)]
    _note_other_models(seen, models)
    rooms = rooms_for(models, seen, here)
    return rooms, [seen.name(device.node_id) for device in rooms[0].devices]


def _default_models(url: Sequence[str] | None, state: Path | None, *, as_json: bool) -> list[str]:
    """Return the room's models that can be planned without a download. If there are none, print a hint and exit."""
    folder = state_dir(state)
    store = background.store(folder)
    in_room = [row.model for row in loaded_models(url, state)] or returning(folder)
    if names := [name for name in in_room if store.find(name)][:MAX_MODELS]:
        typer.echo(f"planning {', '.join(names)}", err=True)
        return names
    example = next(iter([*in_room, *store.names()]), "smollm2-135m")
    hint = f"name a model to plan, as in `meshd plan {example}`; add `--nodes 8GB,16GB` to try other devices"
    if as_json:
        raise UsageError(hint)
    typer.echo(hint)
    raise typer.Exit


def _drafter(local: LocalModel, small: Footprint | None, found: RoomPlan, setting: str) -> PlannedDrafter | None:
    """Return the draft model or draft head that this `--draft` setting would use in addition to prompt lookup, if any."""
    if small is not None and any(seat.draft_mb for seat in found.seats):
        return PlannedDrafter.of(local.spec, small.spec, splits=speed.is_splittable(local))
    has_head = setting == "auto" and local.draft_head is not None
    return PlannedDrafter.of(local.spec, None, splits=speed.is_splittable(local)) if has_head else None


def _typed(local: LocalModel, kv_type: str | None, seen: SeenRoom | None) -> LocalModel:
    """Return the model with the KV cache type from `--kv-type`, or by default the room's type. Raises UsageError."""
    local.check_kv_type(kv_type)
    return local.with_kv_type(kv_type or (seen.kv_type(local) if seen else F16))


def _context_with_q8(
    local: LocalModel, found: RoomPlan, room: Room, seen: SeenRoom | None, planned: Callable[..., RoomPlan]
) -> int | None:
    """Return the context length that a q8 KV cache would allow, or None if it is no longer than the plan's."""
    if local.no_q8 or not found.covered or found.context >= local.spec.context:
        return None
    left_out = seen.left_out(local.spec.digest, Q8) if seen else {}
    devices = (
        replace(d, capacity_mb=0, gpus=()) if seen and seen.name(d.node_id) in left_out else d for d in room.devices
    )
    in_q8 = planned(replace(room, devices=tuple(devices)), model=footprint_of(local.with_kv_type(Q8)))
    return in_q8.context if in_q8.covered and in_q8.context > found.context else None


def _say(*lines: str, err: bool = False) -> None:
    """Print lines that are wrapped to the plan's width, with a hanging indent. A quoted command is never broken."""
    width = min(console.width, _MAX_COLUMNS)
    for line in lines:
        indent = " " * (len(line) - len(line.lstrip()) + 2)
        glued = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), line)
        text = textwrap.fill(glued, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
        typer.echo(text.replace("\0", " "), err=err)


def _note_other_models(seen: SeenRoom, models: Sequence[LocalModel]) -> None:
    planned = {local.spec.digest for local in models}
    loaded = (each for peer in seen.peers.present for each in peer.models if each.layers or each.loading)
    if others := sorted({each.model for each in loaded if each.digest not in planned}):
        _say(
            f"this plan ignores the memory of other loaded models ({', '.join(others)}); "
            "name them too, to plan them together",
            err=True,
        )


def _print_heading(without: int | None, *, is_of_room: bool) -> None:
    if is_of_room:
        _say("this is a new plan, not the current placement: `meshd hive` shows where the layers are now")
    if without is not None:
        _say(f"without node {without}, before other nodes take over its layers:")


def _print_draft(draft: Footprint | None, found: RoomPlan, names: Sequence[str]) -> None:
    if draft is None or not found.covered:
        return
    name = draft.spec.name
    if places := [f"{names[seat.index]} ({seat.draft_mb:.0f} MB)" for seat in found.seats if seat.draft_mb]:
        _say(f"the draft model {name}, which speeds up generation, would be loaded on: {', '.join(places)}")
    else:
        _say(
            f"no node has memory left for the draft model {name} (an optional small model "
            "that speeds up generation); the main model would run without it"
        )


def _print_gains(now: RoomPlan, then: RoomPlan | None, speedup: Speedup | None) -> None:
    if then is None:
        return
    if gain := _gain(now, then):
        _say(f"one more device of {then.seats[-1].capacity_mb:g} MB would give {gain}")
    if now.covered and not now.uses_gpus:  # With GPUs, the speed-up would depend on the new device's GPU.
        _say("speed with one more device:", *(f"  {line}" for line in speed.words(speedup)))


def _gain(now: RoomPlan, then: RoomPlan) -> str:
    gains = (
        (then.covered and not now.covered, "all layers"),
        (then.context > now.context, f"a context of {then.context} tokens"),
        (
            then.replicas > max(now.replicas, 1),
            f"{then.replicas} replicas (copies) of every layer, so that the model survives a device failure",
        ),
    )
    return " and ".join(words for applies, words in gains if applies)


def _local(
    command: typer.Context, name: str, state: Path | None, seen: SeenRoom | None, *, as_json: bool
) -> LocalModel:
    local = from_header(command, name, state_dir(state), seen)
    if local is None:
        spec, store = ensure(name, state)
        local = LocalModel(spec) if store is None else LocalModel.stored(ModelStore(store).get(spec.name))
    if note := cut_note(local.spec, local.stride):
        _say(note, err=as_json)
    return local


def _show_models(plans: Sequence[ModelPlan], names: Sequence[str], without: int | None, *, as_json: bool) -> None:
    table = Table("model", "state", "replicas", "node: layers", box=None, pad_edge=False)
    models = []
    for each in plans:
        nodes = [
            {"node": index + 1, "name": names[index], "layers": layers.json()} for index, layers in each.layers.items()
        ]
        models.append(
            {
                "model": each.name,
                "state": each.state,
                "replicas": each.replicas,
                "context_length": each.context,
                "nodes": nodes,
            }
        )
        where = ", ".join(f"{names[index]}: {layers}" for index, layers in each.layers.items())
        table.add_row(each.name, each.state, str(each.replicas), where or "-")
    if as_json:
        typer.echo(json.dumps({"models": models, "without": without}, indent=2))
    else:
        console.print(table)
    if large := [each.name for each in plans if each.state == "too large"]:
        raise LocalError(
            f"too large for these nodes: {', '.join(large)}; run "
            "`meshd plan MODEL` for one of them to see how much memory is missing"
        )


def spec_of(document: Mapping[str, Any]) -> ModelSpec:
    """Build a ModelSpec from the ``/mesh/model`` response, with just the sizes needed to assign layers to nodes."""
    embed, head = int(document["embed_bytes"]), int(document["head_bytes"])
    spec = ModelSpec(
        name=document["model"],
        digest=document["digest"],
        dtype=document["dtype"],
        num_layers=document["num_layers"],
        hidden_size=document["hidden_size"],
        vocab_size=0,
        layer_bytes=tuple(document["layer_bytes"]),
        embed_bytes=embed,
        head_bytes=head,
        tied=bool(document.get("tied")),
        kv_bytes_per_token_layer=document["kv_bytes_per_token_layer"],
        context=document["context"],
    )
    if "state_bytes" in document:
        return RecurrentSpec.of(spec, document["state_bytes"])
    if "sliding_window" not in document:
        return spec
    return WindowedSpec.of(spec, msgspec.convert(document["sliding_window"], SlidingWindow))


def devices_of(peers: Sequence[PeerEntry], digest: str) -> list[RoomDevice]:
    """Return the devices in `/mesh/peers` that hold or could hold layers of this model."""
    found = []
    for peer in peers:
        offer: ModelEntry | PeerEntry = next((each for each in peer.models if each.digest == digest), peer)
        if offer.digest not in (None, "", digest) or not takes_part(peer):
            continue
        layers = offer.layers or (offer.loading.layers if offer.loading else None)
        if layers is not None or peer.is_alive:
            found.append(RoomDevice(peer.node_id, peer.capacity_mb, sane_ms(peer.layer_ms), layers))
    return found


def _check_nodes(count: int, speeds: Sequence[float], without: int | None) -> None:
    if not count:
        raise UsageError("--nodes: no capacity given; list each device's memory, such as 8GB,16GB")
    if speeds and len(speeds) != count:
        raise UsageError(f"--speeds: {len(speeds)} speeds for {count} nodes; give one speed per node")
    if without is not None and not 1 <= without <= count:
        raise UsageError(f"--without: {without} is not one of the {count} nodes")


def _check_models(names: Sequence[str], draft: str | None) -> None:
    if len(names) > MAX_MODELS:
        raise UsageError(f"{len(names)} models are given; a node serves at most {MAX_MODELS}, so name fewer")
    if len(names) > 1 and draft not in (None, "off"):
        raise UsageError(
            "--draft: a draft model (a small model that speeds up generation) can "
            "be planned for one model only; name a single model"
        )


def _numbers(flag: str, text: str, low: float, high: float, with_unit: Callable[[str], float] = float) -> list[float]:
    """Parse a flag's numbers, separated by commas, semicolons or spaces. ``with_unit`` parses a number with a unit."""
    numbers: list[float] = []
    try:
        for part in filter(None, re.split(r"\s*[,;]\s*|\s+(?=[\d.])", text.strip())):
            try:
                numbers.append(float(part))
            except ValueError:
                numbers.append(with_unit(part))
    except ValueError:
        raise UsageError(f"{flag}: {text[:200]!r} is not a list of numbers such as 2400,8000") from None
    for number in numbers:
        if not low <= number <= high:  # This also rejects NaN.
            raise UsageError(f"{flag}: {number:g} is not between {low:g} and {high:g}")
    return numbers


def _document(spec: ModelSpec, found: RoomPlan, names: Sequence[str]) -> dict[str, Any]:
    return {
        "model": spec.name,
        "num_layers": spec.num_layers,
        "nodes": [
            {
                "node": seat.index + 1,
                "name": names[seat.index],
                "capacity_mb": seat.capacity_mb,
                "layers": seat.layers.json() if seat.layers else None,
                "weight_mb": round(seat.weight_mb, 1),
                "placement": [asdict(share) for share in seat.placement],
                "draft_mb": round(seat.draft_mb, 1),
                "why": seat.why,
                "short_mb": seat.short_mb,
            }
            for seat in found.seats
        ],
        "missing": [gap.json() for gap in found.missing],
        "single": [layers.json() for layers in found.single],
        "short_mb": found.short_mb,
        "covered": found.covered,
        "context_length": found.context,
        "kv_type": kv_type_of(spec),
    }


def _short(found: RoomPlan, verdict: Fits | TooLarge) -> str:
    """Return a line that lists the layers that a plan cannot place, and the resource that is lacking.

    A memory shortage is reported as the capacity that additional devices must provide.
    """
    short = f"{found.short_mb} MB short"
    if isinstance(verdict, TooLarge) and verdict.cause is not Shortage.MEMORY:
        short = verdict.words()
    return f"layers {', '.join(map(str, found.missing))} are missing: {short}"


def _draw(spec: ModelSpec, found: RoomPlan, names: Sequence[str], with_q8: int | None) -> None:
    table = Table(box=None, pad_edge=False)
    for heading in ("node", "MB", "layers", "weights", "why", ""):
        table.add_column(heading)
    free_columns = min(console.width, _MAX_COLUMNS) - _TEXT_COLUMNS - max(map(len, ["node", *names]))
    width = min(60, spec.num_layers, max(free_columns, 0))
    for seat in found.seats:
        bar = ""
        if seat.layers is not None:
            start, end = (round(edge * width / spec.num_layers) for edge in (seat.layers.start, seat.layers.end))
            bar = "." * start + "#" * (end - start) + "." * (width - end)
        table.add_row(
            names[seat.index],
            f"{seat.capacity_mb:g}",
            str(seat.layers or "-"),
            f"{seat.weight_mb:.0f} MB",
            REASON_LABELS.get(seat.why, seat.why),
            bar,
        )
    console.print(table)
    for seat in found.seats:
        if len(seat.placement) > 1:
            _say(f"on {names[seat.index]}, about:")
            for share in seat.placement:
                _say(f"  {share.device}: {share.weights_mb} MB, {share.holds}")
    if found.covered:
        in_q8 = ", with the KV cache in q8" if kv_type_of(spec) == Q8 else ""
        _say(f"context: {found.context} of {spec.context} tokens{in_q8}")
    if with_q8:
        _say(
            "storing the context (KV cache) in 8 bits would raise the context length "
            f"to {with_q8} tokens: `meshd run {spec.name} --kv-type q8`"
        )
    if found.single:
        _say("only one replica: " + ", ".join(map(str, found.single)))
