"""``make test-household``: the fixed seeds, or the one in ``MESHD_SEED``, or new ones for ``SOAK_MINUTES``.

``MESHD_TEST_COMMIT`` names a commit to test instead of this checkout.
"""

import itertools
import os
import random
import subprocess
import sys
import time
from collections import Counter

import pytest

from tests.environment import ROOT
from tests.household.history import history_of, pairs_never_met
from tests.household.home import lacking
from tests.household.models import Library
from tests.household.runner import Runner
from tests.released.checkout import RELEASES, code_from, export

# Against 2a10dc34, this seed finds a cut response, a false 400 and an OOM kill.
FIXED_SEEDS = (546,)


def seeds(variables):
    """Yield the seeds that these environment variables ask for."""
    given = variables.get("MESHD_SEED")
    if minutes := variables.get("SOAK_MINUTES"):
        end = time.monotonic() + 60 * float(minutes)
        first = int(given or random.randrange(1_000_000))
        yield from itertools.takewhile(lambda _: time.monotonic() < end, itertools.count(first))
    else:
        yield from [int(given)] if given else FIXED_SEEDS


def test_household(tmp_path):
    if reason := lacking():
        pytest.fail(reason, pytrace=False)
    commit = os.environ.get("MESHD_TEST_COMMIT")
    code = checked_out(commit, tmp_path / "tested") if commit else ROOT
    released = checked_out(RELEASES[-1], tmp_path / "released")
    outcomes = {}
    with Library(code) as library:
        for seed in seeds(os.environ):
            logs = tmp_path / str(seed)
            logs.mkdir()
            history = history_of(seed)
            outcomes[seed] = Runner(history, library.store(history), code, released).run(logs)
    print(summary(outcomes.values()))
    if os.environ.get("SOAK_MINUTES"):
        print(coverage(outcomes.values()))
    failures = [
        "\n".join((f"make test-household MESHD_SEED={seed}  # logs: {tmp_path / str(seed)}", *outcome.trace))
        for seed, outcome in outcomes.items()
        if outcome.violations
    ]
    if failures:
        pytest.fail("\n\n".join(failures), pytrace=False)


def checked_out(commit, folder):
    """Return a folder with the meshd of a commit, whose kernels are in the user's cache."""
    folder.mkdir()
    with code_from(export(commit, folder)):
        subprocess.run([sys.executable, "-m", "meshd.install.kernels", "own"], check=True)
    return folder


def summary(outcomes):
    steps = sum(len(outcome.meetings) for outcome in outcomes)
    violations = Counter(each.invariant for outcome in outcomes for each in outcome.violations)
    return f"{len(outcomes)} seeds, {steps} steps. Violations: {dict(violations)}"


def coverage(outcomes):
    pairs = pairs_never_met([met for outcome in outcomes for met in outcome.meetings])
    lines = (
        f"  {feature}: {', '.join(other for _, other in group)}"
        for feature, group in itertools.groupby(pairs, key=lambda pair: pair[0])
    )
    return "\n".join((f"{len(pairs)} pairs of features never met:", *lines))
