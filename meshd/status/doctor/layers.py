"""Findings about layers: missing ranges, single replicas and nodes that failed admission."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from meshd.status.doctor.finding import Document, Documents, Finding, at, shell, span
from meshd.vocabulary import BARRED, stored_name

_FOR_WEIGHTS: Final = 0.8  # of a node's capacity, at the default --kv-reserve


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    yield from _missing(documents)
    yield from _single(documents)
    yield from _not_admitted(documents)


def hangs_on(documents: Documents) -> list[dict[str, Any]]:
    """For each node, the layers that are gone when it dies; nodes without such layers are left out."""
    found: dict[str, list[list[int]]] = {}
    for start, end, name in documents.hive.get("single", ()):
        ranges = found.setdefault(name, [])
        if ranges and ranges[-1][1] == start:
            ranges[-1][1] = end
        else:
            ranges.append([start, end])
    return [{"name": name, "layers": ranges} for name, ranges in found.items()]


def _start(documents: Documents, layers: str) -> str:
    """Return the command that starts a node for these layers on another device."""
    model = documents.hive.get("model")
    mesh = documents.me.get("mesh")
    return shell(
        *("meshd", "start"),
        *(("--model", str(model)) if model else ()),
        *("--layers", layers),
        *(("--join", str(mesh)) if mesh else ()),
    )


def _spare(documents: Documents, layers: Sequence[int]) -> str | None:
    """Return the node with the most free memory among those that do not serve the model and could hold these layers.

    Only the sizes of the asked node's models are known. Others count as 0.
    """
    sizes = {model["digest"]: model for model in documents.status.get("models", ()) if model.get("weight_mb")}

    def weight_mb(digest: str | None, held: Sequence[int] | None) -> float:
        model = sizes.get(digest)
        return model["weight_mb"] * (held[1] - held[0]) / max(model["num_layers"], 1) if model and held else 0.0

    digest, free = documents.hive.get("digest"), {}
    for peer in documents.present:
        models = peer.get("models", [peer])
        if peer["state"] == "alive" and not peer.get("incompatible") and all(m.get("digest") != digest for m in models):
            used = sum(weight_mb(model.get("digest"), model.get("layers")) for model in models)
            free[str(peer["name"])] = (peer.get("capacity_mb") or 0) * _FOR_WEIGHTS - used
    best = max(free, key=free.__getitem__, default=None)
    return best if best is not None and free[best] > weight_mb(digest, layers) else None


def _add_replica(documents: Documents, layers: Sequence[int]) -> tuple[str, str, tuple[str, ...]]:
    """Remedy, command and names for one more holder of these layers. ``meshd start`` fails where a node runs."""
    if documents.hive.get("listed"):  # every device that can take part does so by itself
        return "add a device, which takes its layers by itself", shell("meshd", "invite"), ()
    if (name := _spare(documents, layers)) is None:
        remedy = "add a device with `meshd invite`, or start a node for them on a device that runs none"
        return remedy, _start(documents, span(layers)), ()
    remedy = f"add a device with `meshd invite`, or run this on {name}"
    return remedy, shell("meshd", "run", str(documents.hive.get("model"))), (name,)


def bring_back(code: str, text: str, gone: Document) -> Finding:
    """Return the finding for layers that went with their devices. ``gone``: that field of a model's document."""
    command = shell("meshd", "restart")
    return Finding(code, "error", f"{text}. {gone['text']}", gone["remedy"], command, tuple(gone["names"]))


def _missing(documents: Documents) -> Iterator[Finding]:
    hive = documents.hive
    if hive.get("status") == "no model":
        if not documents.listed:
            remedy = "run a model on any device; the others take part"
            yield Finding("no_model", "error", "this room has no model", remedy, shell("meshd", "run", "smollm2-135m"))
        return
    listed = {model["digest"]: model["state"] for model in documents.listed}
    if hive.get("idle") or listed.get(hive.get("digest")) in ("idle", "failed"):  # `room_list` has the cause
        return
    for part in arriving(hive):
        names = tuple(load["name"] for load in hive.get("loading", ()) if _meet(load["layers"], part["layers"]))
        text = f"layers {span(part['layers'])} are {loading_words(part)}: no request can be answered yet"
        remedy = f"wait for {', '.join(names) or 'the proof of their nodes'}"
        yield Finding("missing_layers", "warning", text, remedy, shell("meshd", "wait", "--ready"), names)
    gone = hive.get("gone") if listed.get(hive.get("digest")) != "loading" else None
    if gone and not _drained(documents, absent(hive)):
        text = f"no node serves layers {', '.join(map(span, absent(hive)))}: no request can be answered"
        yield bring_back("missing_layers", text, gone)
        return
    for gap in absent(hive):
        text = f"no node serves layers {span(gap)}: no request can be answered"
        if drained := _drained(documents, [gap]):
            yield Finding("missing_layers", "error", text, *_resume(drained))
        elif listed.get(hive.get("digest")) == "loading":  # the room has the memory
            text = f"layers {span(gap)} are not loaded yet: no request can be answered yet"
            remedy = "wait until the devices have shared them out"
            yield Finding("missing_layers", "warning", text, remedy, shell("meshd", "wait", "--ready"))
        else:
            yield Finding("missing_layers", "error", text, *_add_replica(documents, gap))


def arriving(hive: Document) -> list[dict[str, Any]]:
    """The parts of the missing ranges that nodes are loading, one node or several together: ``layers`` and their mean
    ``progress``."""
    if "arriving" in hive:
        return list(hive["arriving"])
    loading = hive.get("loading", ())
    found: list[dict[str, Any]] = []
    for gap in hive.get("missing", ()):
        ends = {end for load in loading for end in load["layers"] if gap[0] < end < gap[1]}
        for start, end in pairwise(sorted({*gap, *ends})):
            shares = [load["progress"] for load in loading if load["layers"][0] <= start and end <= load["layers"][1]]
            if not shares:
                continue
            if found and found[-1]["layers"][1] == start:  # adjacent: merge, weighting progress by layer count
                first = found.pop()
                begin = first["layers"][0]
                done = first["progress"] * (start - begin) + max(shares) * (end - start)
                found.append({"layers": [begin, end], "progress": done / (end - begin)})
            else:
                found.append({"layers": [start, end], "progress": max(shares)})
    return [{**part, "progress": round(part["progress"], 3)} for part in found]


def absent(hive: Document) -> list[list[int]]:
    """The parts of the missing ranges that no node is loading."""
    found: list[list[int]] = []
    for start, end in hive.get("missing", ()):
        for part in arriving(hive):
            first, last = part["layers"]
            if start <= first < end:
                found.append([start, first])
                start = last  # noqa: PLW2901  # the rest of the gap
        found.append([start, end])
    return [gap for gap in found if gap[0] < gap[1]]


def loading_words(part: Document) -> str:
    """Format progress: ``loading, 40 %``."""
    return f"loading, {round(part['progress'] * 100)} %"


def summary(hive: Document) -> str:
    """Return the room's ``status`` text, but without reporting idle or loading layers as broken."""
    if "summary" in hive:
        return str(hive["summary"])
    if hive.get("idle"):
        return "idle: the next request loads it"
    if not (parts := arriving(hive)):
        return str(hive["status"])
    loading = "; ".join(f"layers {span(part['layers'])} {loading_words(part)}" for part in parts)
    gaps = ", ".join(map(span, absent(hive)))
    return f"broken: layers {gaps} missing; {loading}" if gaps else loading


def _meet(one: Sequence[int], other: Sequence[int]) -> bool:
    return one[0] < other[1] and other[0] < one[1]


def _drained(documents: Documents, ranges: Sequence[Sequence[int]]) -> list[Document]:
    """Return the drained nodes that hold some of these layers and could resume instead of a new node."""
    return [
        peer
        for peer in documents.serving
        if peer["state"] == "draining" and any(_meet(peer["layers"], each) for each in ranges)
    ]


def _resume(drained: Sequence[Document]) -> tuple[str, str, tuple[str, ...]]:
    """Remedy, command and names for layers that drained nodes hold."""
    names = tuple(str(peer["name"]) for peer in drained)
    held = ", ".join(
        f"{name} (drained) holds {span(peer['layers'])}" for name, peer in zip(names, drained, strict=True)
    )
    command = " && ".join(shell("meshd", "resume", *at(peer)) for peer in drained)
    return f"{held}: let it take work again", command, names


def _single(documents: Documents) -> Iterator[Finding]:
    if arriving(documents.hive):  # the layers are not shared out yet
        return
    for each in hangs_on(documents):
        if not absent({"missing": each["layers"], "loading": documents.hive.get("loading", ())}):
            continue  # a replica is on its way
        layers = ", ".join(span(pair) for pair in each["layers"])
        text = f"only {each['name']} holds layers {layers}: if it dies, the room cannot answer"
        drained = _drained(documents, each["layers"])
        remedy, command, names = _resume(drained) if drained else _add_replica(documents, each["layers"][0])
        yield Finding("single_replica", "warning", text, remedy, command, (each["name"], *names))


def _not_admitted(documents: Documents) -> Iterator[Finding]:
    by_name = {peer.get("name"): peer for peer in documents.everybody}
    for each in documents.hive.get("not_admitted", ()):
        peer = by_name.get(each["name"], {})
        if peer.get("admitted") is not False or peer.get("incompatible") or peer.get("admission") == BARRED:
            continue  # not yet probed, incompatible, or barred on purpose
        model = stored_name(str(peer.get("model") or documents.hive.get("model") or ""))
        text = f"{each['name']} computed wrong results for its layers and gets no traffic: {each['reason']}"
        remedy = (
            "its copy of the weights, its memory or its torch is broken: take it out, fetch the model again, start it"
        )
        command = (
            f"{shell('meshd', 'drain', *at(peer))} && {shell('meshd', 'rm', model)} && {shell('meshd', 'pull', model)}"
        )
        yield Finding("not_admitted", "error", text, remedy, command, (each["name"],))
