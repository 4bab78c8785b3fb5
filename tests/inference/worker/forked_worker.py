"""llama.cpp workers that are forked from one process, which has done their imports. For tests that start hundreds of them."""

import multiprocessing
import socket

import trio

from meshd.inference.llama_engine import stage
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.worker import rows
from meshd.inference.worker.decoding import sampling
from meshd.inference.worker.process import serve
from meshd.system.process import Child

_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(["pytest", __name__, stage.__name__, rows.__name__, sampling.__name__])


class ForkedChild(Child):
    """Stands in for `Child`. The worker's stderr is that of the test."""

    @classmethod
    async def start(cls, nursery, _module, *, log, **_how):
        ours, theirs = socket.socketpair()
        with theirs:
            process = _FORKS.Process(target=_work, args=(theirs,), daemon=True)
            process.start()
        child = cls(nursery, _Process(process), trio.SocketStream(trio.socket.from_stdlib_socket(ours)), log)
        nursery.start_soon(child._supervise)
        return child

    async def _drain(self):
        pass


class _Process:
    """As much of `trio.Process` as a child uses."""

    def __init__(self, process):
        self._process, self.pid, self.kill = process, process.pid, process.kill

    @property
    def returncode(self):
        return self._process.exitcode

    async def wait(self):
        if self.returncode is None:
            await trio.lowlevel.wait_readable(self._process.sentinel)
        self._process.join()


def _work(link):
    serve([str(link.detach())], load)
