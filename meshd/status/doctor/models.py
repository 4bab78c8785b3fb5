"""Findings about non-default models' layers, frequent evictions, name conflicts, damaged files and short contexts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from msgspec import structs

from meshd.status.doctor import layers
from meshd.status.doctor.evidence import Documents, shell
from meshd.status.documents import Finding, HiveDocument, OwnModel, PeerEntry
from meshd.status.model import ModelState, ReasonCode
from meshd.vocabulary import Q8

MIN_THRASHING_EVICTIONS: Final = 3
# Only evictions within this many seconds before the snapshot count towards thrashing.
WINDOW_S: Final = 600.0


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    for hive in documents.others:
        me = documents.me and _focused(documents.me, hive)
        peers = [_focused(peer, hive) for peer in documents.peers]
        for found in layers.findings(replace(documents, hive=hive, me=me, peers=peers)):
            yield structs.replace(found, text=f"{hive.model}: {found.text}")
    yield from _failed(documents)
    yield from _damaged(documents)
    yield from _thrashing(documents)
    yield from _name_conflicts(documents)
    yield from filter(None, map(short_context, documents.status.models))


def short_context(model: OwnModel) -> Finding | None:
    """Return the finding for a short context that a KV cache in q8 would lengthen, or None."""
    if not model.context_with_q8:
        return None
    text = (
        f"the room holds only {model.context_length} tokens of context for {model.model}, so longer "
        "conversations do not fit"
    )
    remedy = (
        "storing the context (KV cache) in 8 bits would raise the context length to about "
        f"{model.context_with_q8} tokens, but changes the output slightly"
    )
    return Finding("short_context", "warning", text, remedy, shell("meshd", "run", model.model, "--kv-type", Q8))


def _focused(peer: PeerEntry, hive: HiveDocument) -> PeerEntry:
    """Return a peer's entry with its model, digest and layers set to those of the model in ``hive``, if it has that model."""
    for model in peer.models:
        if model.digest == hive.digest:
            return structs.replace(peer, model=model.model, digest=model.digest, layers=model.layers)
    return peer


def _failed(documents: Documents) -> Iterator[Finding]:
    """Yield a finding for each failed model except the first, which `nodes` reports as a node failure."""
    for model in documents.status.models[1:]:
        if model.state == ModelState.FAILED:
            name = documents.status.name
            text = f"{name} cannot serve {model.model}: {model.reason}"
            command = shell("meshd", "stop", model.model)
            yield Finding(
                "failed_model", "error", text, "fix the cause, or unload the model on that device", command, (name,)
            )


def _damaged(documents: Documents) -> Iterator[Finding]:
    name = documents.status.name
    remedy = (
        "the disk may be wearing out: keep the models on another disk "
        "(--models-dir). To check all models on that device:"
    )
    for damage in documents.status.damage:
        severity = "error" if damage.code == ReasonCode.UNREPAIRED else "warning"
        yield Finding("damaged_model", severity, f"{name}: {damage.text}", remedy, shell("meshd", "verify"), (name,))


def _thrashing(documents: Documents) -> Iterator[Finding]:
    evictions = sum(
        event["ev"] == "unload" and event.get("why") == "evicted" and documents.t - event["t"] < WINDOW_S
        for event in documents.events
    )
    if evictions >= MIN_THRASHING_EVICTIONS:
        name = documents.status.name
        text = (
            f"{name} unloaded a model {evictions} times in {WINDOW_S / 60:g} "
            "minutes to free memory: requests wait while models reload"
        )
        capacities = ",".join(str(peer.capacity_mb) for peer in documents.present)
        names = (model.model for model in documents.status.models)
        command = shell("meshd", "plan", *names, "--nodes", capacities, "--kv-reserve", "0.2")
        yield Finding(
            "model_thrashing",
            "warning",
            text,
            "add a device, or serve fewer models. To see which models fit:",
            command,
            (name,),
        )


def _name_conflicts(documents: Documents) -> Iterator[Finding]:
    for name, count in Counter(hive.model for hive in (documents.hive, *documents.others)).items():
        if count > 1:
            text = f"{count} different models are served as {name}: the response depends on which node gets the request"
            remedy = (
                "if this continues, choose one of these models and restart its nodes "
                "without --model. To see which node has which model:"
            )
            yield Finding("model_namesakes", "warning", text, remedy, shell("meshd", "peers", "--json"))
