"""An engine takes the cores that are free, on a simulated machine."""

import itertools
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.inference.worker.threads import ThreadGovernor
from meshd.system import device


class Governor(ThreadGovernor):
    def __init__(self, most):
        self.waited = 0.0
        super().__init__(most, lambda: self.waited)


def run(governors, cores, others, seconds, start=0.0):
    """The share of steps in which the threads had a core each, and the last numbers of threads."""
    steps, fitting = int(seconds / 0.05), 0
    for step in range(steps):
        wanted = others + sum(governor.threads for governor in governors)
        fitting += wanted <= cores
        for governor in governors:
            governor.waited += 0.05 * governor.threads * max(0, 1 - cores / wanted)
            governor.record(start + step * 0.05, 0.05)
    return fitting / steps, [governor.threads for governor in governors]


@given(st.integers(1, 64))
def test_a_quiet_machine_gives_all_its_cores(cores):
    assert run([Governor(cores)], cores, 0, 0.5) == (1.0, [cores])


@pytest.mark.parametrize(("cores", "others"), [(2, 1), (4, 1), (8, 5)])
def test_the_governor_makes_room_for_other_programs_and_returns_after_them(cores, others):
    governor = Governor(cores)
    fitting, _ = run([governor], cores, others, 600)
    assert fitting > 0.98
    assert run([governor], cores, 0, 35, start=600)[1] == [cores]


def test_a_short_burst_of_another_program_costs_no_thread():
    governor = Governor(2)
    run([governor], 2, 0, 5)
    assert run([governor], 2, 1, 0.4, start=5)[1] == [2]
    assert run([governor], 2, 1, 0.6, start=5.4)[1] == [1]


@pytest.mark.parametrize("cores", [2, 4, 16])
def test_two_engines_share_a_machine(cores):
    fitting, threads = run([Governor(cores), Governor(cores)], cores, 0, 600)
    assert fitting > 0.95
    assert cores - 1 <= sum(threads) <= cores + 2


def test_one_of_two_threads_is_not_given_up_for_the_daemons_copies():
    governor = Governor(2)
    run([governor], 2, 0, 5)
    assert {run([governor], 2, 0.5, 0.5, start=5 + turn)[1][0] for turn in range(10)} == {2}


def test_an_overloaded_machine_is_never_tried():
    governor = ThreadGovernor(2, itertools.count(0, 0.5).__next__)
    assert {governor.record(step, 1.0) for step in range(100)} == {1}


@pytest.mark.skipif(device.core_wait_s() == 0.0, reason="the system does not tell")
def test_the_system_tells_how_long_threads_waited_for_a_core():
    code = """if True:
        import os, threading, zlib
        from meshd.system import device
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        busy = lambda: zlib.compress(os.urandom(4 << 20))
        before = device.core_wait_s()
        other = threading.Thread(target=busy)
        other.start()
        busy()
        print(device.core_wait_s() - before > 0.005)
    """
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "True\n"
