"""Calls to a worker's loop."""

import gc
import weakref
from contextlib import suppress

import trio

from meshd.errors import Busy
from meshd.inference.worker.calls.rpc import WorkerCaller
from meshd.links.interface import Message


class Refusing(WorkerCaller):
    def call(self, message, answer):
        answer(Busy("no room for copies"))
        return 1

    def withdraw(self, number):
        pass


def test_a_refused_call_frees_its_callers_data_without_the_garbage_collector():
    """A standby without room refuses pieces of megabytes, and the collector counts objects, not bytes."""
    seen = []

    async def store():
        piece = memoryview(bytes(8))
        seen.append(weakref.ref(piece))
        await Refusing().ask(Message("store", {}))

    async def main():
        with suppress(Busy):
            await store()
        await trio.lowlevel.checkpoint()
        assert seen[0]() is None

    gc.disable()
    try:
        trio.run(main)
    finally:
        gc.enable()
