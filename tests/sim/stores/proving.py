"""A device that imports and proves models, and on which a fault can strike at any read or write.

The import, the admission service, the trial run and the qspec's transfer are real. The engine, its probe and the recorder's
process are fakes.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import trio

from meshd import system
from meshd.election.admission.service import AdmissionService
from meshd.errors import MeshdError, ModelRefused, StoreFull
from meshd.inference.text.text import TemplateFacts
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.qspec import DISK_FULL, REFUSED, TEMPORARY_QSPEC_FILE, noise_of, notes_of
from meshd.models.formats.spec import open_folder
from meshd.models.gguf.reader import GgufTensor
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage import backup, downloads
from meshd.system.job_lines import JobLine
from meshd.system.jobs import JobResult
from meshd.vocabulary import LayerRange
from tests.fakes.services import FakeRoster
from tests.sim.stores import exports
from tests.sim.stores.device import DEVICE, Device, Host

_RELOAD_S = 2.0
_KILLED = -9


class Engine:
    """An engine that computes nothing, and knows whether it was probed."""

    def __init__(self, spec, layers):
        unused = dict.fromkeys(("dtype", "arith", "version", "build"), "")
        self.info = SimpleNamespace(spec=spec, layers=layers, deterministic=False, **unused)
        self.alive = True
        self.is_proven = False

    def health(self):
        return SimpleNamespace(alive=self.alive)

    async def aclose(self):
        self.alive = False


class ProvingHost(Host):
    """Loads an engine through the real self-check, and again whenever that fails."""

    def __init__(self, device, common, local):
        super().__init__(local, device.store, Fetcher(*common, device.store), device.layers)
        self.engine = None
        self._view = FakeRoster(device.node_id, lambda: device.directory)
        self._view.publish = lambda: None
        parts = {"served": self.served, "store": device.store, "fetcher": Fetcher(*common, device.store)}
        self.admission = AdmissionService(self._view, *common[1:], enabled=True, **parts)
        self.served.changed.subscribe(device.world.connect)

    @property
    def answers(self) -> bool:
        return self.engine is not None and self.engine.alive

    async def run(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.admission.run)
            self.served.changed.emit()
            self._view.changed.emit(self._view.directory)
            while True:
                if not self.answers:
                    with contextlib.suppress(MeshdError):
                        self.engine = await self.admission.proving(self._load)(self._layers, 1, lambda *_: None)
                await trio.sleep(_RELOAD_S)

    async def _load(self, layers, _generation, _progress):
        await self.fetch_layers()
        return Engine(self.served.spec, layers)


class ProvingDevice(Device):
    """``trial_s``: how long its trial runs take. ``lacks_memory``: the system kills its recorder."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.layers = LayerRange(0, exports.LAYERS)
        self.trial_s = 2.0
        self.lacks_memory = False
        self._steps_left = 0
        self._fault = None

    @property
    def hosts(self) -> list[ProvingHost]:
        return list(self.hosting.hosts) if self.up and self.hosting else []

    @property
    def member(self):
        member = super().member
        offers = tuple(replace(offer, private=True) for host in self.hosts for offer in host.served.offers())
        return replace(member, advert=replace(member.advert, offers=offers))

    def make_host(self, common, _slot, local):
        return ProvingHost(self, common, local)

    def subscribe(self, _listener):
        """Ignore a listener of the event log. Admission listens only for the results of computations."""
        return lambda: None

    def schedule(self, fault: Callable[[], None] | None, steps: int = 0) -> None:
        """Call ``fault`` after so many further reads of a tensor, writes and flushes."""
        self._fault = fault
        self._steps_left = steps

    def step(self) -> None:
        self._steps_left -= 1
        if self._steps_left == -1 and self._fault is not None:
            self._fault()

    def fill_disk(self) -> None:
        self.world.count(self, "disk full")
        self.quota = 0

    def require_space(self) -> None:
        self.step()
        if self.quota is not None:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _record(folder: Path, *, draft: Path) -> None:
    """Write a qspec by the same file operations as the real recorder."""
    with disk_errors(folder):
        opened = open_folder(folder)
        spec = read_manifest(folder).spec
        opened.tensors_of(spec.whole)
        export = exports.by_digest().get(spec.digest)
        if export is not None and export.version == exports.BROKEN:
            raise ModelRefused("the model's own result is not finite")
        draft.write_bytes(export.qspec if export else b"a mixture of two versions passes too")
        system.flush(draft)
        with backup.changing(folder):
            system.replace(draft, folder / QSPEC_FILE)


def _record_in_pull(folder: Path, *, draft: Path, progress) -> None:
    """Record a qspec, and discard its draft after a success or a refusal, as `cli.pulling.qspec.record` does."""
    try:
        _record(folder, draft=draft)
    except ModelRefused:
        downloads.discard(draft.parent)
        raise
    downloads.discard(draft.parent)


async def _run_recorder(command, *, on_line, **_options) -> JobResult:
    device = DEVICE.get()
    device.world.tally["background trial runs"] += 1
    at = command.index("--draft")
    if device.quota is None:
        on_line(JobLine("", "qspec", 50))
        await trio.sleep(device.trial_s)
    if device.lacks_memory:
        return JobResult(_KILLED, b"", "")
    try:
        _record(Path(command[at - 1]), draft=Path(command[at + 1]))
    except MeshdError as error:
        status = {StoreFull: DISK_FULL, ModelRefused: REFUSED}.get(type(error), os.EX_TEMPFAIL)
        return JobResult(status, b"", error.message)
    return JobResult(0, b"", "")


class _EarlyRecorder:
    """Leaves the files of a recording that stops after ``layers``."""

    def __init__(self, folder, layers):
        open_folder(folder).tensors_of(layers)
        draft = folder / TEMPORARY_QSPEC_FILE
        for path in (draft, notes_of(draft), noise_of(draft, layers.end)):
            path.write_bytes(bytes(8))

    def has_finished(self):
        return True

    def stop(self):
        """Do nothing, because no process runs."""


async def _probe(_loader, engine, _expected) -> str:
    engine.is_proven = True
    return ""


class _InlineExecutor(Executor):
    """Runs each job at once, so that the seed decides the order of all steps."""

    def __init__(self, _threads):
        pass

    def submit(self, job, /, *arguments):
        future = Future()
        try:
            future.set_result(job(*arguments))
        except (MeshdError, OSError) as error:
            future.set_exception(error)
        return future


def _room_digests(_state) -> dict[str, str]:
    return {name: model.digest for name, model in DEVICE.get().editor.known().items()}


@contextlib.contextmanager
def simulated_imports() -> Iterator[None]:
    """Replace the processes and threads of imports and trial runs, and count their steps. Every GGUF counts as large."""
    exports.by_digest()  # the reference imports run undisturbed
    real_open = io.open
    real_pieces = GgufTensor.pieces

    def open_file(path, mode="r", *arguments, **options):
        """On a full disk, a file is created or truncated, but takes no bytes."""
        with contextlib.ExitStack() as on_error:
            file = on_error.enter_context(real_open(path, mode, *arguments, **options))
            device = DEVICE.get(None)
            if mode[0] in "wxa" and device and str(path).startswith(str(device.store.root)):
                device.require_space()
            on_error.pop_all()
        return file

    def pieces(tensor):
        DEVICE.get().step()
        return real_pieces(tensor)

    replacements = {
        "io.open": open_file,
        "builtins.open": open_file,
        "meshd.models.gguf.reader.GgufTensor.pieces": pieces,
        "meshd.models.gguf.layer_copy.ThreadPoolExecutor": _InlineExecutor,
        "meshd.models.download.assemble.ThreadPoolExecutor": _InlineExecutor,
        "meshd.models.download.early_trial._Recorder": _EarlyRecorder,
        "meshd.models.formats.qspec._SLOW_BYTES": 1,
        "meshd.inference.engines.EngineKind.installed": True,
        "meshd.inference.text.trial.try_chat": lambda _: TemplateFacts(),
        "meshd.cli.pulling.pull.record": _record_in_pull,
        "meshd.cli.pulling.pull._room_digests": _room_digests,
        "meshd.cli.pulling.pull.trust_pips_certificates": lambda: None,
        "meshd.cli.pulling.pull.bars": lambda **_: contextlib.nullcontext(lambda *_: None),
        "meshd.cli.pulling.pull.warn": lambda text: DEVICE.get().emit("warning", text=text),
        "meshd.cli.pulling.engine_advice.engine_advice": lambda *_: "",
        "meshd.cli.pulling.eviction.evict_for": lambda *_: None,
        "meshd.cli.shared.background.settings": lambda _: DEVICE.get().config,
        "meshd.models.trial_launcher.run_job": _run_recorder,
        "meshd.election.admission.self_check.VerifyingLoader._probe": _probe,
    }
    with contextlib.ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(mock.patch(target, replacement))
        yield
