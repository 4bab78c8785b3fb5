"""The invariants that need a running room. Each function returns what is still wrong, or "" once nothing is."""

import time
from itertools import pairwise
from pathlib import Path

from meshd.inference.worker.calls.messages import no_draft_head
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange
from tests.household.models import CHAT

# A wait fails after this long without progress. It is longer than any of meshd's own timeouts.
STALL_S = 180
# These findings claim that something is broken right now.
_FAULT_CODES = {"missing_layers", "silent_node", "peers_gone", "failed_node", "failed_model", "damaged_model"}
# A daemon without models may keep this much more than at its start: imported modules, links, and the allocator's free lists.
_KEPT_MB = 100
_KEPT_DESCRIPTORS = 30


def eventually(problem, progress=lambda: (), poll_s=1.0):
    """Wait until ``problem()`` is empty, and return its last value. Each new item in ``progress()`` extends the wait."""
    seen = set()
    give_up = time.monotonic() + STALL_S
    while (found := problem()) and time.monotonic() < give_up:
        if new := set(progress()) - seen:
            seen |= new
            give_up = time.monotonic() + STALL_S
        time.sleep(poll_s)
    return found


def loads(home):
    """Yield the loading states of all nodes. A node in a crash loop repeats its states, which is no progress."""
    for device in home.devices:
        for model in (device.get("/status") or {}).get("models", ()):
            yield device.name, *(str(model[key]) for key in ("model", "layers", "state", "loading"))


def hive_of(device):
    return device.get(f"/mesh/hive?model={CHAT}")


def context_of(device):
    """Return the context length that a node advertises, or None."""
    models = (device.get("/v1/models") or {}).get("data", ())
    return next((model.get("max_model_len") for model in models if model["id"] == CHAT), None)


def head_warnings(device):
    """Return what a node says about its draft head. A random head that runs is reported for its wrong tokens."""
    prefix = no_draft_head("")
    warnings = (device.get("/status") or {}).get("warnings", ())
    return [warning.partition(prefix)[2] for warning in warnings if prefix in warning]


def strangers(home):
    for device in home.devices:
        states = {peer["name"]: peer["state"] for peer in (device.get("/mesh/peers") or {}).get("peers", ())}
        if states != {other.name: "alive" for other in home.devices if other is not device}:
            return f"{device.name} sees the peers {states}"
    return ""


def unhealed(home):
    """A room is healthy if all nodes agree that every layer is in memory, and that it would survive the loss of any node."""
    views = set()
    for device in home.devices:
        if not (hive := hive_of(device)):
            return f"{device.name} does not report the model"
        for key in ("missing", "loading", "not_admitted", "spare_pending"):
            if hive.get(key):
                return f"{device.name} reports {key} {hive[key]}"
        if _unprotected(hive) and not lacks_released_spare(home):
            return f"{device.name} knows no spare for {_unprotected(hive)}: {hive.get('no_spare')}"
        if not context_of(device):
            return f"{device.name} advertises no context"
        views.add(str(hive["stages"]))
    return f"the nodes disagree: {views}" if len(views) > 1 else strangers(home)


def _unprotected(hive):
    return [name for name, slowdown in hive["without"] if slowdown is None]


def is_unprotected(device):
    """Return whether a node states that no chat would survive a failure."""
    return (hive_of(device) or {}).get("context_after_failure") == 0


def displaced_spares(home):
    """Return the nodes without layers of the chat model, if other models have left it on one node. They keep no spares."""
    loaded = {
        device.name: [model["model"] for model in (device.get("/status") or {}).get("models", ()) if model["layers"]]
        for device in home.devices
    }
    holders = [name for name, models in loaded.items() if CHAT in models]
    is_displaced = len(holders) == 1 and all(loaded.values())
    return [device for device in home.devices if is_displaced and device.name not in holders]


def lacks_released_spare(home):
    """Return whether only a released node could keep the missing spare. It loads no shard for that purpose."""
    return bool(home.released) and displaced_spares(home) == home.released


def lost_context(home, before):
    """The planner accepts a layout whose context is shorter by its margin."""
    device = home.devices[0]
    context = context_of(device) or 0
    if context * (1 + ElectionSettings().margin) >= before:
        return ""
    causes = [f"{each.name} keeps unused layers in memory" for each in home.devices if _has_narrowed(each)]
    return "; ".join((f"{device.name} advertises a context of {context} instead of {before}", *causes))


def _moves(device):
    """Return the events in which a node has taken layers of the chat model."""
    stages = (event for event in device.node.events() if event["ev"] == "stage")
    return [event for event in stages if "beside" in event and event["model"] == CHAT]


def has_taken_over(device):
    """Return whether a node has widened its range to close a gap, and still has that range in memory."""
    moves = [(LayerRange(*move["layers"]), move["why"]) for move in _moves(device)]
    widened = (now for (before, _), (now, why) in pairwise(moves) if why == "gap" and len(now) > len(before))
    return any(moves[-1][0].covers(layers) or _has_narrowed(device) for layers in widened)


def _has_narrowed(device):
    """Return whether a node's last move only gave up a part of its range, which frees no memory."""
    moves = _moves(device)
    if len(moves) < 2 or not moves[-1]["beside"]:
        return False
    before, now = (LayerRange(*move["layers"]) for move in moves[-2:])
    return before != now and before.covers(now)


def busy(home):
    for device in home.devices:
        status = device.get("/status") or {}
        if counts := {key: status[key] for key in ("in_flight", "kv_sessions", "queue_depth") if status.get(key)}:
            return f"{device.name} still has {counts}"
    return ""


def false_alarm(device):
    for finding in device.findings():
        # All devices see this machine's load average, so a node can rightly call itself overloaded.
        is_error = finding["severity"] == "error" and finding["code"] != "jammed_node"
        if is_error or finding["code"] in _FAULT_CODES or "is full" in finding["text"]:
            return f"{device.name} reports in a healthy room: {finding['text']}"
    return ""


def unreported(device, words, fault):
    texts = [finding["text"] for finding in device.findings()]
    return "" if any(words in text for text in texts) else f"{device.name} does not report {fault}: {texts}"


def unreported_gap(home):
    """The truth comes from the layers that each running node holds by its own account, and not from gossip."""
    running = [device for device in home.devices if device.node.alive]
    models = [model for device in running for model in (device.get("/status") or {}).get("models", ())]
    ours = [model for model in models if model["model"] == CHAT]
    held = {layer for model in ours for layer in range(*model["layers"] or (0,))}
    if not ours or len(held) == ours[0]["num_layers"]:
        return ""
    if not held and all(model["state"] == "idle" for model in ours):
        # The survivors have evicted the model for another one. That is no gap if a request loads it again.
        running[0].post("/v1/completions", {"model": CHAT, "prompt": "a", "max_tokens": 1})
        return f"a request at {running[0].name} does not load the idle model"
    findings = running[0].findings()
    is_reported = any(finding["code"] in _FAULT_CODES for finding in findings)
    return "" if is_reported else f"{running[0].name} does not report that only {sorted(held)} are loaded: {findings}"


def footprint(device):
    """Return the MB of memory that a device's processes use, and the number of files that its daemon has open."""
    return device.limits.private_mb, len(list(Path(f"/proc/{device.node.process.pid}/fd").iterdir()))


def kept_without_models(device, at_start):
    if workers := device.workers():
        return f"{device.name} keeps the workers {workers}"
    memory_mb, descriptors = (now - before for now, before in zip(footprint(device), at_start, strict=True))
    if memory_mb > _KEPT_MB or descriptors > _KEPT_DESCRIPTORS:
        return f"{device.name} keeps {memory_mb:.0f} MB and {descriptors} open files more than at its start"
    return ""


def kept_after_exit(device):
    left = device.limits.pids or list(device.temporary.iterdir())
    return f"{device.name} has left {left}" if left else ""
