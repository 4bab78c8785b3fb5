"""The synthetic test model (``hash:N``), which has no weights and whose correct output `reference` computes.

Start with `arithmetic`, which together with `ranks` defines its tokens. `stage` and `sampler` plug them into the worker
loop that all engines share. `worker` runs that loop without a process, and `engine` simulates its timing inside the
daemon. This package does not import numpy.
"""

from meshd.inference.hash_engine.arithmetic import reference

__all__ = ["reference"]
