"""What the engine computes with depends on the processor: these tests run again as on one with AVX2 alone."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshd.inference.torch_engine import linears

pytestmark = pytest.mark.torch

HERE = Path(__file__).parent
CONCERNED = [
    "test_fused.py",
    "test_deterministic.py",
    "test_smollm2.py::test_w29_two_stages_answer_as_transformers_does",
    "test_smollm2.py::test_weights_are_pages_of_the_file",
    "test_architectures.py::test_weights_that_are_used_without_their_linear_stay",
]
# ATen, oneDNN and MKL each choose their kernels for themselves.
AVX2 = {"ATEN_CPU_CAPABILITY": "avx2", "ONEDNN_MAX_CPU_ISA": "AVX2", "MKL_ENABLE_INSTRUCTIONS": "AVX2"}
RUN = """
import sys, pytest
failed = pytest.main(sys.argv[1:])
from meshd.inference.torch_engine import linears
sys.exit(failed or ("the instruction set was not lowered" if linears.prepacks() else 0))
"""


def test_with_avx2_alone() -> None:
    if not linears.prepacks():
        pytest.skip("this processor is such a one, and the tests themselves ran on it")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | AVX2
    command = [sys.executable, "-c", RUN, "-q", "-n", "0", *(str(HERE / test) for test in CONCERNED)]
    done = subprocess.run(command, env=environment, cwd=HERE.parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]
