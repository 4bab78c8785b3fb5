"""Where the time goes in a sharded room: as soon as it is ready, once it has settled, and without requests.

A row of causes covers one daemon during a response with drafts, prefill included. A cause is the function in which a task woke,
with its CPU milliseconds and its runs per second. The profiler slows the daemon, so take its share from the part ``speed``.

A row of segments has the mean milliseconds of a token without drafts, whose steps do not overlap, summed over the stages:

    compute   the forward passes
    queue     from the daemon's call until the worker begins the pass
    pipe      from the end of the pass until the daemon wakes, which includes sampling
    daemon    from a daemon's wake-up until it calls its worker or writes to a link
    link      from that write until the next daemon wakes

Every segment includes the time for which its device waits for more CPU quota.
"""

import json
import time
from collections import Counter
from functools import partial
from itertools import pairwise
from operator import itemgetter

from benchmarks.rigs import profiled_daemon
from benchmarks.rigs.device_room import DeviceRoom, shards
from benchmarks.rigs.single_response import REFERENCE_TOKENS
from tests.rooms import until

IDLE_S = 10.0
LISTED_CAUSES = 14


def measure(row, work, version, stages):
    if stages < 2:
        raise ValueError("a profile needs two stages or more, because a single one computes ahead of its daemon")
    model = version.pulled(work.model)
    with DeviceRoom(model, "--draft", version.pulled(work.draft).name, version=version) as devices:
        devices.start(shards(model, stages), through=profiled_daemon.PREFIX)
        _responses(partial(row, room="young"), devices, work.request("prose", 0))
        is_settled = devices.settle(work.settled_s)
        _responses(partial(row, room="settled", settled=is_settled), devices, work.request("prose", 1))
        devices.settle(work.settled_s)
        _causes(partial(row, room="idle"), devices, partial(time.sleep, IDLE_S))


def _responses(row, devices, request):
    _causes(row, devices, partial(devices.ask, **request))
    plain = devices.ask(**request | {"drafts": False, "max_tokens": REFERENCE_TOKENS})
    events = [event for report in _reports(devices).values() for event in report["events"]]
    row(what="segments", token_ms=1000 / plain.tokens_per_s, **_segments_ms(events))


def _causes(row, devices, activity):
    _reports(devices)
    began = time.monotonic()
    activity()
    seconds = time.monotonic() - began
    for name, report in _reports(devices).items():
        cpu_s = Counter(report["cpu_s"])
        del cpu_s["profiler"]
        listed = dict(cpu_s.most_common(LISTED_CAUSES))
        listed["the rest"] = cpu_s.total() - sum(listed.values())
        causes = {
            cause: [round(1000 * used_s / seconds, 2), round(report["runs"].get(cause, 0) / seconds, 1)]
            for cause, used_s in listed.items()
        }
        row(what="causes", node=name, seconds=seconds, cpu_ms_per_s=1000 * cpu_s.total() / seconds, causes=causes)


def _reports(devices):
    """Return what each daemon has recorded since the last call."""
    files = {name: profiled_daemon.report_file(node.home) for name, node in devices.room.nodes.items()}
    for name, file in files.items():
        file.unlink(missing_ok=True)
        devices.room.nodes[name].process.send_signal(profiled_daemon.REPORT_SIGNAL)
    until(lambda: all(file.exists() for file in files.values()), "the daemons have written their profiles")
    return {name: json.loads(file.read_text()) for name, file in files.items()}


def _segments_ms(events):
    """Return a token's mean time in each segment, from the events of all daemons during one response."""
    events = sorted(events, key=itemgetter("at"))
    if missing := {"submitted", "computed", "sent"} - {event["kind"] for event in events}:
        raise RuntimeError(f"the profiler no longer sees when a step is {' or '.join(sorted(missing))}")
    starts = [index for index, event in enumerate(events) if event.get("layer") == 0]
    seconds = dict.fromkeys(("compute", "queue", "pipe", "daemon", "link"), 0.0)
    for before, event in pairwise(events[starts[0] : starts[-1] + 1]):
        compute_s = event.get("compute_s", 0.0)
        queue_s = event.get("queue_s", 0.0)
        ready_at = before["at"] + queue_s + compute_s
        woke_at = max(event["woke_at"], ready_at)
        carrier = {"submitted": "pipe", "sent": "link", "computed": "daemon"}[before["kind"]]
        seconds["compute"] += compute_s
        seconds["queue"] += queue_s
        seconds[carrier] += woke_at - ready_at
        seconds["daemon"] += event["at"] - woke_at
    return {f"{segment}_ms": 1000 * total_s / (len(starts) - 1) for segment, total_s in seconds.items()}
