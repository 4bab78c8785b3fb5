"""The conformance check's child process: ``python -m meshd.inference.llama_engine.conformance [FAILED...]``.

It checks the library that ``LLAMA_CPP_LIB_PATH`` names, starting after the assumptions that have already ``FAILED``. It
announces each check first, so that the parent can attribute a crash, and it exits at the first failure.
"""

from __future__ import annotations

import importlib
import sys

from meshd.errors import MeshdError
from meshd.inference.llama_engine.conformance import ggml_checks
from meshd.inference.llama_engine.conformance.assumptions import ASSUMPTIONS, Violated, lost_features
from meshd.inference.llama_engine.conformance.child import report
from meshd.inference.llama_engine.conformance.verdict import assume


def _run_check(name: str) -> None:
    # The second module imports the bindings, which is safe only after the checks of the first.
    module = ggml_checks if hasattr(ggml_checks, name) else importlib.import_module(f"{__package__}.llama_checks")
    try:
        getattr(module, name)()
    except MeshdError as error:
        sys.exit(error.message)
    except (Violated, OSError) as error:
        sys.exit(str(error))


def main(failed_names: list[str]) -> None:
    """Run the remaining checks, except those whose features are all lost already."""
    failed = [each for each in ASSUMPTIONS if each.name in failed_names]
    assume(failed)
    first = ASSUMPTIONS.index(failed[-1]) + 1 if failed else 0
    for assumption in ASSUMPTIONS[first:]:
        if not assumption.features or not lost_features(failed).issuperset(assumption.features):
            report("checking", assumption.name)
            _run_check(assumption.name)
    report("finished", "")


if __name__ == "__main__":
    main(sys.argv[1:])
