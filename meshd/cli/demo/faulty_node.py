"""Runs ``meshd start`` with a simulated hardware fault: the lowest bit of each token id that its engine reads is 0.

The fault begins once the engine has passed its own check, so only the peers' admission can find it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from msgspec import structs

from meshd.cli import main
from meshd.election.admission.self_check import VerifyingLoader
from meshd.inference.engine import Engine, Run, Settle, Withdraw
from meshd.vocabulary import LayerRange


def _with_stuck_bit(run: Run) -> Run:
    if run.layers.start:
        return run
    ids = struct.unpack(f"<{run.n}I", run.rows)
    return structs.replace(run, rows=struct.pack(f"<{run.n}I", *(each & ~1 for each in ids)))


def _inject_fault() -> None:
    load = VerifyingLoader.__call__

    async def load_faulty(
        loader: VerifyingLoader, layers: LayerRange, generation: int, progress: Callable[[str, float], None]
    ) -> Engine:
        engine = await load(loader, layers, generation, progress)
        submit = engine.submit

        def submit_faulty(run: Run, settle: Settle) -> Withdraw:
            return submit(_with_stuck_bit(run), settle)

        engine.submit = submit_faulty  # type: ignore[method-assign]  # The daemon has no switch for a fault.
        return engine

    VerifyingLoader.__call__ = load_faulty  # type: ignore[assignment,method-assign]  # The same applies here.


if __name__ == "__main__":
    _inject_fault()
    main()
