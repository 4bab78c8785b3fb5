"""The self-test, which runs and benchmarks some of a model's layers on the CPU and on each GPU.

It then benchmarks each dedicated GPU with half of the weights in RAM, as for a model that exceeds its VRAM. It needs no
running node or network. A failure is recorded as a result, and the remaining devices are still tested.
"""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from meshd.config import Config
from meshd.election.admission.expectations import recorded_model
from meshd.election.admission.qspec import Expected
from meshd.election.admission.self_check import VerifyingLoader
from meshd.errors import EngineFailed, MeshdError, ModelRefused, UsageError
from meshd.hosting.replica import placement
from meshd.inference.engine import Engine, Run, Sampling
from meshd.inference.engines import engine_of
from meshd.inference.supervisor import compute
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.sizes.offload import PROCESSOR, DeviceShare, GpuLimit
from meshd.models.storage.store import LocalModel, StoredModel
from meshd.system import device
from meshd.vocabulary import MB, LayerRange, NodeId, SessionId

# The self-test loads about this many bytes of weights at most, which a single-board computer can run within the time
# limit.
MAX_WEIGHT_BYTES: Final = 400 * MB
_PROMPT_TOKENS: Final = 64
_DECODE_TOKENS: Final = 8
# The determinism check runs one request alone, then in a batch with this many other requests, and compares the outputs.
_CONCURRENT_SESSIONS: Final = 3
# The engine under test gets a KV cache of this size.
_KV_BYTES: Final = 128 * MB
_PLACEMENT_TIMEOUT_S: Final = 10.0  # This much time is reserved for the final step, which selects a device.
# The partial GPU offload benchmark uses a prompt of this length, because copying weights from RAM to a GPU does not pay
# off for much shorter prompts.
_LONG_PROMPT_TOKENS: Final = 512
# The short prompt is used instead if the long prompt's prefill would take longer than this.
_MAX_LONG_PREFILL_S: Final = 10.0
# The partial GPU offload benchmark puts this fraction of the weights on the GPU.
_GPU_WEIGHT_FRACTION: Final = 0.5


@dataclass(frozen=True, slots=True)
class PartialOffloadResult:
    """The prefill and decode speeds of a GPU that holds part of the weights, with the rest in RAM."""

    placement: tuple[DeviceShare, ...]
    prompt_tokens: int
    prompt_tokens_per_s: float
    tokens_per_s: float


@dataclass(slots=True)
class DeviceReport:
    """The self-test's results for the CPU or one GPU.

    A field is None if the test did not reach it, and ``failure`` then gives the reason. ``exact`` means that outputs
    are bit-identical alone, in a batch and in a replay. ``speedup`` is a GPU's speed relative to the CPU.
    """

    name: str
    model: str = ""
    kind: str = "processor"
    free_mb: int | None = None
    speedup: float | None = None
    mb_per_s: int | None = None
    beside_memory: PartialOffloadResult | None = None
    proven: bool | None = None
    exact: bool | None = None
    prompt_tokens_per_s: float | None = None
    tokens_per_s: float | None = None
    version: str = ""
    build: str = ""
    kernels: str = ""
    arith: str = ""
    warnings: list[str] = field(default_factory=list)
    failure: str = ""


def layers_to_try(model: StoredModel) -> LayerRange:
    """Choose the layers to test from the start of the locally stored ones. Raises MeshdError.

    The range is as long as fits in `MAX_WEIGHT_BYTES`, but always reaches at least the next shard boundary.
    """
    spec = model.planned_spec
    edges = spec.boundaries(model.stride)
    for held in model.open().held():
        inside = [edge for edge in edges if held.start <= edge <= held.end]
        ranges = [LayerRange(inside[0], end) for end in inside[1:]]
        if ranges:
            return max(
                (each for each in ranges if spec.weight_bytes(each) <= MAX_WEIGHT_BYTES), key=len, default=ranges[0]
            )
    raise ModelRefused(f"no layers of {model.name} are on this disk: `meshd pull {model.name}` fetches them")


class SelfTest:
    """Tests and benchmarks ``model`` on each device within ``limit_s`` seconds.

    ``on_device`` is called with each device's name before its test. Raises MeshdError.
    """

    def __init__(self, config: Config, model: StoredModel, limit_s: float, on_device: Callable[[str], None]) -> None:
        self._config = config
        self._model = model
        self._limit_s = limit_s
        self._on_device = on_device
        self._kind = engine_of(model.spec.dtype)
        self._expected = recorded_model(model.qspec, model.manifest.spec)
        self.layers = layers_to_try(model)
        self.devices = [DeviceReport("cpu", free_mb=device.memory().free // MB)]
        self.no_gpus = ""  # This is the error message if the GPUs could not be listed.
        self.choice = ""  # This describes the device that a node with these settings would use.

    async def run(self) -> None:
        """Test each device and store the results in ``devices``. The remaining time is divided equally among untested devices."""
        end = trio.current_time() + self._limit_s - _PLACEMENT_TIMEOUT_S
        await self._list_gpus((end - trio.current_time()) / 4)
        for done, report in enumerate(self.devices):
            self._on_device(report.name)
            share_s = max(end - trio.current_time(), 0.0) / (len(self.devices) - done)
            try:
                with trio.fail_after(share_s):
                    await self._try(report)
            except trio.TooSlowError:
                report.failure = f"it did not finish within {share_s:.0f} s: it hangs, or is very slow"
            except MeshdError as error:
                report.failure = error.message
        for report in self.devices:
            if self._kind.offloads and report.kind == "dedicated" and not report.failure:
                self._on_device(f"{report.name} beside the memory")
                with trio.move_on_at(end) as limit:
                    await self._exercise(report, _EngineBenchmark.fill_beside_memory, _GPU_WEIGHT_FRACTION)
                if limit.cancelled_caught:
                    report.warnings.append("no time was left to measure it with weights in RAM")
        if not self.no_gpus:
            with trio.move_on_at(end + _PLACEMENT_TIMEOUT_S):
                self.choice = await self._choice()

    async def _list_gpus(self, limit_s: float) -> None:
        if self._kind.gpus is None or not self._kind.may_have_gpus():
            return
        try:
            with trio.fail_after(limit_s):
                gpus = await placement.listed_by(self._kind.gpus)
        except trio.TooSlowError:
            self.no_gpus = f"GPUs cannot be listed: the driver does not answer within {limit_s:.0f} s"
        except EngineFailed as error:
            self.no_gpus = error.message
        else:
            for gpu in gpus:
                kind = "built-in" if gpu.integrated else "dedicated"
                self.devices.append(DeviceReport(gpu.name, gpu.model, kind, gpu.free_bytes // MB))

    async def _choice(self) -> str:
        faults = {report.name: "failed" for report in self.devices if report.failure}
        local = LocalModel.stored(self._model)
        try:
            placed = await placement.place(self._config, local, placement.cpu_placement(self._config), faults)
        except UsageError as error:
            return error.message
        return placed.warning or f"{local.spec.name} runs on {placed.gpu or 'the CPU'}"

    async def _try(self, report: DeviceReport) -> None:
        if trial := self._kind.gpu_trial:
            report.mb_per_s = await placement.tried(trial, report.name, self._config)
            if report.name != PROCESSOR:
                speedup = report.mb_per_s / await placement.tried(trial, PROCESSOR, self._config)
                report.speedup = float(f"{speedup:.2g}")
        await self._exercise(report, _EngineBenchmark.fill)

    async def _exercise(
        self,
        report: DeviceReport,
        fill: Callable[[_EngineBenchmark, DeviceReport], Awaitable[None]],
        share: float = 1.0,
    ) -> None:
        free_mb = report.free_mb or 0
        size_mb = min(free_mb, self._config.gpu_mb or free_mb)
        gpus = () if report.name == PROCESSOR else (GpuLimit(report.name, size_mb, share),)
        async with trio.open_nursery() as nursery:
            try:
                await fill(_EngineBenchmark(await self._proven_engine(nursery, gpus), self._expected), report)
            except MeshdError as error:
                report.failure = error.message
            nursery.cancel_scope.cancel()  # Cancelling the nursery stops the worker process.

    async def _proven_engine(self, nursery: trio.Nursery, gpus: tuple[GpuLimit, ...]) -> Engine:
        spec = self._model.planned_spec
        options = WorkerOptions(
            dtype=spec.dtype,
            threads=self._config.threads or 0,
            deterministic=self._config.deterministic,
            kernels=self._config.kernels,
            kv_bytes=_KV_BYTES,
            prefix_bytes=0,
            gpus=gpus,
        )

        async def load(layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
            del progress
            folder = self._model.path
            return await WorkerEngine.spawn(
                nursery, folder, spec, layers, generation=generation, log=_ignore, options=options
            )

        async def expected(digest: str) -> Expected:
            del digest
            return self._expected

        proving = VerifyingLoader(
            load, NodeId("selftest"), expected, enabled=True, rng=random.SystemRandom(), log=_ignore
        )
        return await proving(self.layers, 1, _ignore)


def _ignore(*_: object) -> None:
    """Discard a worker's output. If the worker fails, the error already includes the relevant line."""


class _EngineBenchmark:
    """Measures an engine's speed and determinism. The input repeats a prompt from the model's reference outputs (qspec)."""

    def __init__(self, engine: Engine, expected: Expected) -> None:
        self._engine = engine
        case = expected.cases(engine.info.layers, engine.info.dtype, random.Random(1))[0]  # noqa: S311 - This is test data.
        self._row_bytes = len(case.rows) // len(case.prompt.ids)
        self._text = case.rows * (1 + (_LONG_PROMPT_TOKENS + _DECODE_TOKENS) // len(case.prompt.ids))
        self._sessions = (SessionId(f"selftest-{number}") for number in itertools.count())

    async def fill(self, report: DeviceReport) -> None:
        info = self._engine.info
        report.proven = True
        report.version = info.version
        report.build = info.build
        report.kernels = info.kernels
        report.arith = info.arith
        report.warnings = list(info.warnings)
        report.prompt_tokens_per_s, report.tokens_per_s = await self._speeds(_PROMPT_TOKENS)
        report.exact = await self._is_exact()
        if info.deterministic and not report.exact:
            report.failure = "it should be deterministic, but its results depend on how a token is computed"

    async def fill_beside_memory(self, report: DeviceReport) -> None:
        is_quick = (report.prompt_tokens_per_s or 0.0) * _MAX_LONG_PREFILL_S >= _LONG_PROMPT_TOKENS
        prompt = _LONG_PROMPT_TOKENS if is_quick else _PROMPT_TOKENS
        report.beside_memory = PartialOffloadResult(self._engine.info.placement, prompt, *await self._speeds(prompt))

    async def _speeds(self, prompt: int) -> tuple[float, float]:
        """Measure the prefill and the decode speed in tokens a second, with a prompt of ``prompt`` tokens."""
        info = self._engine.info
        sampling = Sampling() if info.layers.end == info.spec.num_layers else None
        session = next(self._sessions)
        began = time.perf_counter()
        await self._step(session, 0, prompt, 0, prompt=prompt)
        prompted = time.perf_counter()
        for position in range(prompt, prompt + _DECODE_TOKENS):
            await self._step(session, position, 1, 1, sampling=sampling, prompt=prompt)
        answered = time.perf_counter()
        self._engine.drop(session)
        return round(prompt / (prompted - began), 1), round(_DECODE_TOKENS / (answered - prompted), 1)

    async def _is_exact(self) -> bool:
        alone = await self._answer(0)
        replayed = await self._step(next(self._sessions), 0, _PROMPT_TOKENS + _DECODE_TOKENS, _DECODE_TOKENS)
        batched: dict[int, bytes] = {}
        errors: list[MeshdError] = []

        async def beside_others(shift: int) -> None:
            try:
                batched[shift] = await self._answer(shift)
            except MeshdError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for shift in range(1 + _CONCURRENT_SESSIONS):
                nursery.start_soon(beside_others, shift)
        if errors:
            raise errors[0]
        return alone == replayed == batched[0]

    async def _answer(self, shift: int) -> bytes:
        """Prefill the test prompt, then decode token by token and return the outputs.

        ``shift`` offsets the input by that many tokens.
        """
        session = next(self._sessions)
        await self._step(session, 0, _PROMPT_TOKENS, 0, shift=shift)
        positions = range(_PROMPT_TOKENS, _PROMPT_TOKENS + _DECODE_TOKENS)
        return b"".join([await self._step(session, position, 1, 1, shift=shift) for position in positions])

    async def _step(
        self,
        session: SessionId,
        start: int,
        n: int,
        emit: int,
        *,
        shift: int = 0,
        sampling: Sampling | None = None,
        prompt: int = _PROMPT_TOKENS,
    ) -> bytes:
        first = (start + shift) * self._row_bytes
        rows = self._text[first : first + n * self._row_bytes]
        layers = self._engine.info.layers
        run = Run(session, layers, start, n, emit, prompt, rows, prompt + _DECODE_TOKENS, sampling)
        return (await compute(self._engine, run)).rows
