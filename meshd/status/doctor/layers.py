"""Findings about layers: missing ranges, single replicas and nodes that failed admission."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from meshd.status.coverage import absent, format_ranges
from meshd.status.doctor.evidence import Documents, at, shell
from meshd.status.documents import Finding, GoneReport, HiveDocument, PeerEntry
from meshd.status.model import ModelState
from meshd.vocabulary import LayerRange, stored_name


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    yield from _unproven(documents)
    yield from _missing(documents)
    yield from _single(documents)
    yield from _no_spare(documents)
    yield from _not_admitted(documents)


def _start(documents: Documents, layers: str) -> str:
    """Return the command that starts a node for these layers on another device."""
    model = documents.hive.model
    mesh = documents.me.mesh if documents.me else None
    return shell(
        *("meshd", "start"),
        *(("--model", model) if model else ()),
        *("--layers", layers),
        *(("--join", mesh) if mesh else ()),
    )


def _unused_node(documents: Documents, layers: LayerRange) -> str | None:
    """Return the node with the most free memory among those that do not serve the model and could hold these layers.

    Sizes are known only for the queried node's models, so other models are assumed to use no memory.
    """
    sizes = {model.digest: model for model in documents.status.models if model.weight_mb}

    def weight_mb(digest: str | None, held: LayerRange | None) -> float:
        model = sizes.get(digest)
        return (model.weight_mb or 0) * len(held) / max(model.num_layers, 1) if model and held else 0.0

    digest = documents.hive.digest
    free = {}
    for peer in documents.present:
        if peer.is_alive and not peer.incompatible and all(m.digest != digest for m in peer.models):
            used = sum(weight_mb(model.digest, model.layers) for model in peer.models)
            free[peer.name] = documents.weights_mb(peer.capacity_mb) - used
    best = max(free, key=free.__getitem__, default=None)
    return best if best is not None and free[best] > weight_mb(digest, layers) else None


def _add_replica(documents: Documents, layers: LayerRange) -> tuple[str, str, tuple[str, ...]]:
    """Return the advice, the command and the node names for adding a replica of these layers.

    ``meshd start`` is suggested only for a device without a running node, because it would fail elsewhere.
    """
    if documents.hive.listed:  # Every eligible device serves a listed model automatically.
        return "add a device; it loads layers automatically", shell("meshd", "invite"), ()
    if (name := _unused_node(documents, layers)) is None:
        remedy = (
            "add a device with `meshd invite`, or load these layers by running "
            "this command on a device where meshd is not running yet"
        )
        return remedy, _start(documents, str(layers)), ()
    remedy = f"add a device with `meshd invite`, or run this on {name}"
    return remedy, shell("meshd", "run", str(documents.hive.model)), (name,)


def bring_back(code: str, text: str, gone: GoneReport) -> Finding:
    """Return the finding for layers whose devices have left or failed. ``gone`` comes from the model's document."""
    command = shell("meshd", "restart")
    return Finding(code, "error", f"{text}. {gone.text}", gone.remedy, command, tuple(gone.names))


def _unproven(documents: Documents) -> Iterator[Finding]:
    for each in documents.hive.no_trial or ():
        command = shell("meshd", "status", *at(documents.node(each.name)))
        yield Finding(
            "unproven_model", "error", each.text, f"{each.remedy}. To see the node's state:", command, (each.name,)
        )


def _missing(documents: Documents) -> Iterator[Finding]:
    hive = documents.hive
    if not hive.has_model:
        if not documents.listed:
            remedy = "run a model on any device; the others join in automatically"
            yield Finding("no_model", "error", "this room has no model", remedy, shell("meshd", "run", "smollm2-135m"))
        return
    listed_state = {model.digest: model.state for model in documents.listed}.get(hive.digest)
    is_explained = listed_state is not None and (listed_state.is_unloaded or listed_state.is_halted)
    if hive.idle or is_explained:  # The `room_list` checks report the cause.
        return
    if hive.runs_from_disk:
        yield _from_disk(hive)
        return
    for part in hive.arriving:
        names = tuple(load.name for load in hive.loading if load.layers.overlaps(part.layers))
        text = f"layers {part.layers} are {part.words()}: no request can be answered yet"
        remedy = f"wait for {', '.join(names) or 'their nodes to be verified'}"
        if hive.no_trial:
            remedy = f"{hive.no_trial[0].text}: {hive.no_trial[0].remedy}"
        yield Finding("missing_layers", "warning", text, remedy, shell("meshd", "wait", "--ready"), names)
    gone = hive.gone if listed_state != ModelState.LOADING else None
    if gone and not _drained(documents, hive.absent):
        text = f"no node serves layers {format_ranges(hive.absent)}: no request can be answered"
        yield bring_back("missing_layers", text, gone)
        return
    for gap in hive.absent:
        text = f"no node serves layers {gap}: no request can be answered"
        if drained := _drained(documents, [gap]):
            yield Finding("missing_layers", "error", text, *_resume(drained))
        elif listed_state == ModelState.LOADING:  # The room has enough memory for the model.
            text = f"layers {gap} are not loaded yet: no request can be answered yet"
            remedy = "wait until the devices have assigned and loaded these layers"
            yield Finding("missing_layers", "warning", text, remedy, shell("meshd", "wait", "--ready"))
        else:
            yield Finding("missing_layers", "error", text, *_add_replica(documents, gap))


def _from_disk(hive: HiveDocument) -> Finding:
    text = f"layers {format_ranges(hive.missing)} run from a disk: responses are slow"
    if not hive.absent:
        return Finding(
            "missing_layers",
            "warning",
            text,
            "wait until these layers are loaded into memory. To see the progress:",
            shell("meshd", "hive"),
        )
    remedy = "bring back the device that held these layers, or add a device" if hive.gone else "add a device"
    return Finding("missing_layers", "warning", text, remedy, shell("meshd", "invite"))


def _drained(documents: Documents, ranges: Sequence[LayerRange]) -> list[PeerEntry]:
    """Return the drained nodes that hold some of these layers. Resuming them would avoid having to add a node."""
    return [
        peer
        for peer in documents.serving
        if peer.is_draining and peer.layers and any(map(peer.layers.overlaps, ranges))
    ]


def _resume(drained: Sequence[PeerEntry]) -> tuple[str, str, tuple[str, ...]]:
    """Return the advice, the command and the node names for putting drained nodes back to work."""
    names = tuple(peer.name for peer in drained)
    held = ", ".join(f"{name} (drained) holds {peer.layers}" for name, peer in zip(names, drained, strict=True))
    command = " && ".join(shell("meshd", "resume", *at(peer)) for peer in drained)
    return f"{held}: resume it, so that it accepts requests again", command, names


def _single(documents: Documents) -> Iterator[Finding]:
    if documents.hive.arriving:  # The layers are still being assigned.
        return
    for each in documents.hive.sole_holders:
        if not absent(each.layers, [load.layers for load in documents.hive.loading]):
            continue  # Another replica is loading.
        loss = documents.hive.describe_loss(each.name) or "cannot answer"
        text = f"only {each.name} holds layers {format_ranges(each.layers)}: if it fails, the room {loss}"
        drained = _drained(documents, each.layers)
        remedy, command, names = _resume(drained) if drained else _add_replica(documents, each.layers[0])
        yield Finding("single_replica", "warning", text, remedy, command, (each.name, *names))


def _no_spare(documents: Documents) -> Iterator[Finding]:
    if remarks := documents.hive.no_spare:
        text = ". ".join(documents.hive.describe_no_spare())
        names = tuple(each.name for each in remarks)
        yield Finding("no_spare", "warning", text, "fix that problem, or add a device", shell("meshd", "invite"), names)


def _not_admitted(documents: Documents) -> Iterator[Finding]:
    for each in documents.hive.not_admitted:
        peer = documents.node(each.name)
        if peer is None or peer.admitted is not False or peer.incompatible or peer.blocked:
            continue  # The peer is not yet probed, is incompatible, or was blocked deliberately.
        model = stored_name(peer.model or documents.hive.model or "")
        text = f"{each.name} computed wrong results for its layers and gets no traffic: {each.reason}"
        remedy = (
            "that device's model files, RAM or inference engine are faulty: stop its requests "
            "with `meshd drain`, download the model again, and restart the node"
        )
        command = (
            f"{shell('meshd', 'drain', *at(peer))} && {shell('meshd', 'rm', model)} && {shell('meshd', 'pull', model)}"
        )
        yield Finding("not_admitted", "error", text, remedy, command, (each.name,))
