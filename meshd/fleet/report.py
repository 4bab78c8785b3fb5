"""Formats the output of `mass-equip`: the parsed device list, each device's result and the room's summary.

This module does no I/O.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from meshd.fleet.documents.node import SeenNode, SeenStatus
from meshd.fleet.hosts import Device
from meshd.fleet.outcome import Outcome
from meshd.status.model import ModelState
from meshd.system.terminal import padded


def counted(count: int, noun: str) -> str:
    """Return a number with its noun: ``1 device``, ``2 devices``."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def understood(source: str, devices: Sequence[Device], most: int) -> list[str]:
    """Describe a list of devices, showing at most ``most`` of them."""
    lines = [f"{source}: {counted(len(devices), 'device')}"]
    for device in devices[:most]:
        options = device.options
        settings = {"layers": device.layers, "capacity_mb": device.capacity_mb, "flags": shlex.join(device.flags)}
        settings |= {"identity": options.identity, "jump": options.jump, "python": options.python}
        lines.append("  ".join([f"  {device}", *(f"{key} {value}" for key, value in settings.items() if value)]))
    return lines + ([f"  and {len(devices) - most} more"] if len(devices) > most else [])


def document(command: str, outcomes: list[Outcome], **more: Any) -> str:
    """Return a command's results as --json prints them."""
    ok = not more.get("stopped") and not any(outcome.error for outcome in outcomes)
    return json.dumps(
        {"command": command, "ok": ok, **more, "devices": [outcome.json() for outcome in outcomes]}, indent=2
    )


def table(outcomes: list[Outcome], *, dry_run: bool = False, stopped: bool = False) -> str:
    """Format a line per device, followed by its changes and warnings.

    If ``stopped`` is true, the run ended early, so an empty change list does not mean "nothing to do".
    """
    lines = []
    for outcome in outcomes:
        about = [outcome.service]
        if status := outcome.status:
            about = [status.name, status.judged.state, status.version, outcome.service, layers_of(status)]
        lines.append("  ".join(word for word in (padded(str(outcome.device), 24), *about) if word).rstrip())
        lines += _details(outcome, dry_run=dry_run, stopped=stopped)
    return "\n".join(lines)


def layers_of(status: SeenStatus) -> str:
    """Format the layer ranges that a node holds, naming each range's model if the node has several models."""
    if len(status.models) <= 1:
        return _range(status.layers) if status.layers else "no layers"
    return ", ".join(f"{_range(each.layers)} of {each.model}" for each in status.models if each.layers) or "no layers"


def _range(layers: Sequence[int]) -> str:
    return "..".join(map(str, layers))


def grouped(outcomes: list[Outcome], *, dry_run: bool, stopped: bool) -> str:
    """Format the short form of `table`: devices with the same result share one entry, and failures come last."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for outcome in sorted(outcomes, key=lambda outcome: bool(outcome.error)):
        device, details = outcome.device, _details(outcome, dry_run=dry_run, stopped=stopped)
        for own, common in ((f" {device.host} port", " HOST port"), (f"{device.host}: ", "HOST: ")):
            details = [line.replace(own, common) for line in details]
        groups.setdefault(tuple(details), []).append(str(device))
    return "\n".join(line for details, names in groups.items() for line in (", ".join(names), *details))


def _details(outcome: Outcome, *, dry_run: bool, stopped: bool) -> list[str]:
    lines = [f"FAILED: {outcome.error}"] if outcome.error else []
    lines += [f"{'would ' if dry_run else ''}{change}" for change in outcome.changes]
    lines += [f"note: {warning}" for warning in outcome.warnings]
    if not outcome.error and not outcome.changes and dry_run and not stopped:
        lines.append("nothing to do")
    return [f"    {line}" for line in lines]


@dataclass(frozen=True, slots=True)
class RoomSummary:
    """The room's state and addresses at the end of a command. Its fields are those of ``room`` in the output of --json."""

    status: str
    model: str | None
    replicas: int
    missing: list[list[int]]
    ask: str
    dashboard: str
    key_command: str


def room(seen: SeenNode, key_command: str) -> RoomSummary:
    """Summarise the room as a node sees it."""
    hive = seen.worst_hive
    url = seen.me.url
    return RoomSummary(
        status=ModelState.IDLE if hive.idle else hive.status,
        model=hive.model,
        replicas=hive.min_replicas,
        missing=hive.missing,
        ask=f"{url}/v1",
        dashboard=f"{url}/",
        key_command=key_command,
    )


def room_line(summary: RoomSummary) -> str:
    """Format the last line of the output: the room's state, its URLs and the command that prints its API key."""
    state = summary.status + (f", {counted(summary.replicas, 'replica')}" if summary.replicas else "")
    asking = f"; ask: {summary.ask}" if summary.replicas or summary.status == ModelState.IDLE else ""
    return f"room {state}{asking}; dashboard: {summary.dashboard}; key: {summary.key_command}"
