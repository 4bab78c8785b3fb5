"""A GGUF of 1.8 GB is pulled from the disk: beside `sha256sum` and `cp`, and beside llama.cpp reading the golden prompts.

The file has the shape of Llama 3.2 3B and random weights; it is written here and removed afterwards. ``copy`` is a pull without
its qspec, against the two commands and a sync of the copy. ``qspec`` is the recording alone, in float32 and layer by layer,
against one pass of the same prompts through the whole file as it is, both in seconds of processors: recording gives way to
whatever else runs. ``written`` is what both wrote, against the file's size. ``PULL_LAYERS`` (28) makes a smaller one.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import llama_cpp as lib

from benchmarks import Recorder
from benchmarks._random_gguf import write_random_gguf
from meshd.cli.qspec import record
from meshd.models.download.pull import pull
from meshd.models.qspec import golden_prompts
from meshd.models.store import ModelStore
from meshd.system import device
from meshd.vocabulary import MB

LAYERS = int(os.environ.get("PULL_LAYERS", "28"))
NEEDED_BYTES = 6 << 30  # the file, its copy and the stored model


def run() -> None:
    recorder = Recorder("pull")
    place = Path(tempfile.gettempdir())
    free = shutil.disk_usage(place).free
    if free < NEEDED_BYTES:
        recorder.row(skipped=f"{NEEDED_BYTES // MB} MB of disk wanted, {free // MB} MB free")
        return
    with tempfile.TemporaryDirectory(prefix="meshd-pull-", dir=place) as folder:
        source, copy = write_random_gguf(Path(folder) / "random.gguf", LAYERS), Path(folder) / "copy"
        size_mb = source.stat().st_size // MB
        commands = (["sha256sum", str(source)], ["cp", str(source), str(copy)], ["sync", "-d", str(copy)])
        reference_s = sum(_seconds(lambda words=words: _run(words)) for words in commands)
        copy.unlink()
        store = ModelStore.under(Path(folder))
        before_mb = _written_mb()
        pull_s = _seconds(lambda: pull(str(source), store, quantised=True))
        recorder.row(part="copy", mb=size_mb, pull_s=pull_s, commands_s=reference_s, ratio=pull_s / reference_s)
        (model,) = store.models()
        prompts = golden_prompts(model.spec.vocab_size, frozenset())
        pass_cpu_s = _seconds(lambda: _read(source, prompts), _processor_s)
        qspec_cpu_s = _seconds(lambda: record(model.path), _processor_s)
        recorder.row(
            part="qspec", mb=size_mb, qspec_cpu_s=qspec_cpu_s, pass_cpu_s=pass_cpu_s, ratio=qspec_cpu_s / pass_cpu_s
        )
        written_mb = _written_mb() - before_mb
        recorder.row(part="written", mb=size_mb, written_mb=written_mb, ratio=written_mb / size_mb)


def _seconds(act: Callable[[], object], clock: Callable[[], float] = time.perf_counter) -> float:
    began = clock()
    act()
    return clock() - began


def _processor_s() -> float:
    """Of this process and its children that ended."""
    used = os.times()
    return used.user + used.system + used.children_user + used.children_system


def _written_mb() -> float:
    """By this process and its children that ended."""
    blocks = sum(resource.getrusage(who).ru_oublock for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return 512 * blocks / MB


def _run(words: list[str]) -> None:
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)  # constant words and our own files


def _read(path: Path, prompts: tuple[tuple[int, ...], ...]) -> None:
    """One pass of all prompts through the whole file, with the logits of every position."""
    quiet = lib.llama_log_callback(lambda _level, _text, _data: None)
    lib.llama_log_set(quiet, None)
    lib.llama_backend_init()
    model = lib.llama_model_load_from_file(os.fsencode(path), lib.llama_model_default_params())
    options = lib.llama_context_default_params()
    options.n_ctx = options.n_batch = options.n_ubatch = 512
    options.n_seq_max, options.kv_unified = len(prompts), True
    options.n_threads = options.n_threads_batch = device.cores()
    context = lib.llama_init_from_model(model, options)
    rows = [(token, at, number) for number, ids in enumerate(prompts) for at, token in enumerate(ids)]
    batch = lib.llama_batch_init(len(rows), 0, 1)
    batch.n_tokens = len(rows)
    for row, (token, at, number) in enumerate(rows):
        batch.token[row], batch.pos[row], batch.logits[row] = token, at, 1
        batch.n_seq_id[row], batch.seq_id[row][0] = 1, number
    if lib.llama_decode(context, batch):
        raise RuntimeError("llama.cpp did not read the prompts")
    lib.llama_free(context)
    lib.llama_model_free(model)
