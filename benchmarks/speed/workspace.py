"""Times latent attention on a synthetic cache within the planned workspace, against the same kernel without a limit.

The limit is what an engine plans whose KV budget holds exactly that context of GLM-4.7-Flash's 47 layers. A prefill is
planned for all threads, but only as many of its tasks are timed as keep this machine's cores busy. The threads' scores
do not depend on each other, so the ratio carries over to a machine with that many cores, apart from its memory bandwidth.

    WORKSPACE_CASES   131072x16,1048576x64       cached tokens and threads
"""

import os
import statistics
import time
from contextlib import closing

import numpy as np

from benchmarks import Recorder
from meshd.inference.llama_engine.ggml import F16, CpuBackend, Graph
from meshd.inference.llama_engine.kernels.attention_division import untiled_bytes_per_cell
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.planning.workspace import PassShape, plan_workspace
from meshd.system import device
from meshd.vocabulary import MB
from tests.inference.llama.kernels.attention_scaling import SHAPES, attention_node, causal_work

CASES = [case.split("x") for case in os.environ.get("WORKSPACE_CASES", "131072x16,1048576x64").split(",")]
SHAPE = SHAPES["glm-4.7-flash"]
TOKEN_BYTES = 47 * 2 * SHAPE.key_width
HIDDEN_SIZE = 2048
ROUNDS = 3


def seconds_per_query(work, node):
    """Run the first tasks of a prefill, or a whole decode step, on this machine's cores."""
    cores = device.cores()
    if len(work.tasks):
        work._plan.task_count = min(len(work.tasks), cores)
    queries = int(np.diff(work.tasks[:cores]).sum()) if len(work.tasks) else 1
    with closing(CpuBackend(cores)) as backend:
        graph = Graph([call := work.call(node)])
        began = time.perf_counter()
        backend.compute(graph)
        del call
        return (time.perf_counter() - began) / queries


def run() -> None:
    recorder = Recorder("workspace")
    kernels = choose_kernels("auto", "").kernels
    for cells, threads in ((int(cells), int(threads)) for cells, threads in CASES):
        shape = PassShape(
            row_bytes=4 * HIDDEN_SIZE,
            tokens=cells,
            best_rows=256,
            block_rows=64,
            threads=threads,
            score_bytes=untiled_bytes_per_cell(SHAPE.key_width, threads),
        )
        planned = plan_workspace(shape, cells * TOKEN_BYTES)
        for phase, rows in (("prefill", planned.rows), ("decode", 1)):
            node = attention_node(SHAPE, F16, cells, rows)
            # Earlier releases allowed a prefill 1 GiB of scores, and at least 24 queries for each thread.
            former_bytes = max(1 << 30, threads * 104 * cells) + threads * 3 * MB
            works = [
                causal_work(kernels, node, cells, threads, size) for size in (former_bytes, planned.attention_bytes)
            ]
            ratios = [seconds_per_query(works[0], node) / seconds_per_query(works[1], node) for _ in range(ROUNDS)]
            recorder.row(
                cells=cells,
                threads=threads,
                phase=phase,
                reserved_mb=planned.attention_bytes / MB,
                used_mb=works[1].size_bytes / MB,
                former_mb=works[0].size_bytes / MB,
                speed=statistics.median(ratios),
            )


if __name__ == "__main__":
    run()
