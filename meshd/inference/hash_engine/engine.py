"""The synthetic test model as an `Engine` inside the daemon's process.

Like a real worker, it computes one pass at a time and queues the calls that arrive meanwhile. A pass sleeps for
``step_ms`` times its fraction of the model's layers, and ends early if all its runs are cancelled. Calls that take no
simulated time complete at once, and a task exists only while calls are queued.
"""

from __future__ import annotations

import contextvars
from dataclasses import replace
from typing import Final

import trio

from meshd.errors import LinkLost
from meshd.inference.engine import EngineHealth, EngineInfo
from meshd.inference.hash_engine.stage import HashStage
from meshd.inference.hash_engine.worker import HashWorker
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.inference.worker.calls.rpc import Answer, WorkerCaller
from meshd.inference.worker.client import WorkerClient
from meshd.links.interface import Message
from meshd.models.sizes.kv_budget import kv_type_of, tokens_held
from meshd.vocabulary import LayerRange, ModelSpec

DEFAULT_KV_BYTES: Final = 1 << 30
# By default, one forward pass batches the steps of at most this many sessions.
MAX_BATCH: Final = 32


class _Pacer(WorkerCaller):
    """Runs the test model's in-process worker under trio, and sleeps for the simulated duration of each forward pass."""

    def __init__(self, worker: HashWorker) -> None:
        self._worker = worker
        self.closed = trio.Event()
        self.pass_began: float | None = None
        self._pass_items = 0
        self._serving = False
        self._pause = trio.CancelScope()  # Cancelling this scope interrupts the batch window or a simulated pass.

    def call(self, message: Message, answer: Answer) -> int:
        if self.closed.is_set():
            raise LinkLost("the engine was closed")
        number = self._worker.call(message, answer)
        self._arrived()
        return number

    def withdraw(self, number: int) -> None:
        if self._worker.withdraw(number):
            self._arrived()

    def close(self) -> None:
        self.closed.set()
        self._pause.cancel()
        self._worker.fail_all(LinkLost("the engine was closed"))

    def _arrived(self) -> None:
        worker = self._worker
        if self.pass_began is not None:
            worker.export_within_pass()
            if worker.unwanted >= self._pass_items:
                self._pause.cancel()
            return
        worker.receive()
        if not (worker.loop.busy and worker.stage.takes_time):
            worker.loop.work()
        if self._serving:
            self._pause.cancel()
        elif worker.loop.busy:
            self._serving = True
            # This task simulates a worker process, so it must not belong to any caller's nursery.
            trio.lowlevel.spawn_system_task(self._serve, context=contextvars.copy_context())
        worker.deliver()

    async def _serve(self) -> None:
        worker = self._worker
        while not self.closed.is_set() and (worker.loop.busy or worker.waiting):
            if worker.stage.takes_time and (wait_s := worker.loop.wait_s()) > 0.0 and not await self._slept(wait_s):
                continue
            await self._pass()
            if worker.waiting and not self.closed.is_set():
                worker.receive()
                worker.deliver()
        if not self.closed.is_set():
            worker.loop.work()  # One more iteration updates the health counters.
        self._serving = False

    async def _pass(self) -> None:
        worker, stage = self._worker, self._worker.stage
        before, self.pass_began = stage.items, trio.current_time()
        worker.loop.work()
        self._pass_items, owed_s, stage.owed_s = stage.items - before, stage.owed_s, 0.0
        await self._slept(owed_s)
        worker.deliver()  # Deliver before ending the pass, so that the steps triggered by these replies form one batch.
        self.pass_began = None

    async def _slept(self, seconds: float) -> bool:
        """Sleep for ``seconds``, and return False if the sleep was interrupted."""
        with trio.CancelScope() as self._pause:
            await trio.sleep(seconds)
        return not self._pause.cancelled_caught


class HashEngine(WorkerClient):
    """An engine for ``layers`` of the synthetic test model that ``spec`` describes."""

    def __init__(
        self,
        spec: ModelSpec,
        layers: LayerRange,
        *,
        seed: int = 0,
        step_ms: float = 0.0,
        recurrent: bool = False,
        state_bytes: int = 0,
        generation: int = 1,
        kv_bytes: int = DEFAULT_KV_BYTES,
        max_batch: int = MAX_BATCH,
        prefix_bytes: int | None = None,
        prefix_ttl_s: float = 3600.0,
        disk_bytes_per_s: float = 0.0,
    ) -> None:
        stage = HashStage(
            spec,
            layers,
            seed=seed,
            step_ms=step_ms,
            recurrent=recurrent,
            state_bytes=state_bytes,
            disk_bytes_per_s=disk_bytes_per_s,
        )
        layer_ms = stage.pass_ms(layers) / len(layers) if disk_bytes_per_s else step_ms / spec.num_layers
        config = WorkerConfig(
            "",
            layers,
            kv_budget_bytes=kv_bytes,
            context=spec.context,
            max_batch=max_batch,
            digest=spec.digest,
            prefix_bytes=prefix_bytes,
            prefix_ttl_s=prefix_ttl_s,
            from_disk=bool(disk_bytes_per_s),
        )
        self.worker = HashWorker(stage, config, trio.current_time)
        self._pacer = _Pacer(self.worker)
        info = EngineInfo(
            spec=spec,
            layers=layers,
            dtype=spec.dtype,
            arith=stage.arith,
            layout=stage.layout,
            snapshot_bytes=sum(size for _, size in stage.sizes(layers)),
            deterministic=True,
            generation=generation,
            layer_ms_1=layer_ms,
            layer_ms_64=layer_ms,
            kv_tokens=tokens_held(spec, layers, kv_bytes),
            kv_type=kv_type_of(spec),
            from_disk=bool(disk_bytes_per_s),
        )
        super().__init__(self._pacer, info)

    def health(self) -> EngineHealth:
        worker, began = self.worker, self._pacer.pass_began
        worker.vitals.generated(0)
        health = worker.vitals.snapshot()
        return replace(
            health,
            busy_ms=0.0 if began is None else (trio.current_time() - began) * 1e3,
            queue_depth=health.queue_depth + worker.waiting,
            alive=self._alive,
            reason="" if self._alive else self._why(),
            counters={**health.counters, "forwards": worker.stage.passes},
        )

    async def closed(self) -> str:
        await self._pacer.closed.wait()
        return self._why()

    async def aclose(self) -> None:
        self._pacer.close()
        await trio.lowlevel.checkpoint()

    @property
    def _alive(self) -> bool:
        return not self._pacer.closed.is_set()

    def _why(self) -> str:
        return "closed"
