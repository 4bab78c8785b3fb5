"""A worker without torch, run as a process: it loads nothing, echoes rows, and dies or hangs when a session's name says so.
With FAKE_WORKER=serve it is a real worker's process around a stage that counts."""

from __future__ import annotations

import os
import sys
import time
from typing import Any

import msgpack

from meshd import system
from meshd.errors import ModelRefused
from meshd.inference.engine import EngineHealth, Ran, Run
from meshd.inference.worker import process
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Withdrawn, WorkerCall, WorkerLink


def main() -> None:
    withdrawn = 0
    link = WorkerLink(system.worker_socket(sys.argv[1]), lambda: EngineHealth(tick=7, counters={"runs": withdrawn}))
    link.start()
    print("a fake worker starts", file=sys.stderr)
    while True:
        for arrival in link.take(60.0):
            if isinstance(arrival, Withdrawn):
                withdrawn += 1
            else:
                answer(link, arrival)


def answer(link: WorkerLink, call: WorkerCall) -> None:
    match call.message.kind:
        case messages.WorkerConfig.KIND:
            load(link, call)
        case Run.KIND:
            run = Run.read_untrusted(call.message)
            if run.session == "die":
                print("the tensor was too heavy", file=sys.stderr, flush=True)
                os._exit(3)
            if run.session != "hang":
                link.reply(call.number, Ran(run.rows).message())
        case _:
            link.reply(call.number, messages.Rows(msgpack.unpackb(call.message.body).get("rows", b"")).message())


def load(link: WorkerLink, call: WorkerCall) -> None:
    match os.environ.get("FAKE_WORKER"):
        case "die":
            print("no such instruction", file=sys.stderr, flush=True)
            os._exit(1)
        case "refuse":
            link.fail(call.number, ModelRefused("layer 3 is not finite"))
        case "spin":
            while True:
                pass
        case "stall":
            time.sleep(600)
        case _:
            for part in (0.0, 0.5, 1.0):
                link.reply(call.number, messages.LoadProgress(part).message())
            loaded = messages.Loaded("bf16", "fake", True, 2, 9, 0.5, 1.5, 0, ("slow",))
            link.reply(call.number, loaded.message())


def load_counting(_config: messages.WorkerConfig, _progress: process.Progress) -> tuple[Any, messages.Loaded]:
    """What it warns of is the priority that it loads with."""
    from tests.inference.worker.counting_stage import CountingStage  # brings pytest

    priority = str(os.getpriority(os.PRIO_PROCESS, 0))
    return CountingStage(), messages.Loaded("fp32", "counting", True, 2, 9, 0.5, 1.5, 0, (priority,))


if __name__ == "__main__":
    if os.environ.get("FAKE_WORKER") == "serve":
        sys.exit(process.serve(sys.argv[1:], load_counting))
    try:
        main()
    except EOFError:
        if os.environ.get("FAKE_WORKER") == "stay":
            time.sleep(600)
