"""A long pass shows its progress to the watchdog, and a context takes no memory for logits that nobody reads."""

import ctypes
import mmap
import socket
import sys
import time
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.__main__ import load
from meshd.inference.llama_engine.bindings import lib
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker import process
from meshd.inference.worker.calls import link
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.vocabulary import LayerRange
from tests.models.tiny_gguf import TOKENS, stored, tiny_gguf

pytestmark = pytest.mark.gguf

WHOLE = LayerRange(0, 6)


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    folder = tmp_path_factory.mktemp("progress")
    return WorkerConfig(str(stored(tiny_gguf(folder / "tiny.gguf"), folder / "m")), WHOLE)


def test_the_heartbeat_counts_the_operators_of_a_pass_of_many_rows(config):
    stage, loaded = load(config, lambda _part: None)
    vitals = link.Vitals(time.perf_counter)
    daemon, worker = socket.socketpair()
    with daemon, worker:
        process._loop(stage, loaded, link.WorkerLink(worker, vitals.snapshot), config, vitals)
        stage.forward(WHOLE, np.arange(3, 43))
    stage.close()
    assert vitals.snapshot().tick > 3 * len(WHOLE)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems take pages back when they need them")
def test_the_librarys_rows_of_logits_are_not_in_memory(config):

    stage = LlamaStage(Path(config.folder), WHOLE, threads=1, kv_bytes=32 << 20)
    address = ctypes.cast(lib.llama_get_logits(stage._segments.first.kv.pool.context._handle), ctypes.c_void_p).value
    page = (address + 4 * len(TOKENS) * 32) // mmap.PAGESIZE
    with Path("/proc/self/pagemap").open("rb", buffering=0) as pages:
        pages.seek(8 * page)
        present = pages.read(8)[7] & 0x80
    stage.close()
    assert not present
