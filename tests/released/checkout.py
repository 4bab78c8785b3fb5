"""Daemons of an earlier commit, run with this environment's packages.

With ``MESHD_TEST_RELEASES=some``, rooms run only for the newest release and for one other, which follows from ``MESHD_SEED``.
"""

import contextlib
import os
import ssl
import subprocess
from pathlib import Path
from unittest import mock

import pytest

RELEASED = "61ec246"
SECOND_RELEASE = "13db2c6"
THIRD_RELEASE = "a9e1000"
FOURTH_RELEASE = "631409e"
FIFTH_RELEASE = "723fc7a"
SIXTH_RELEASE = "d84c11d"
SEVENTH_RELEASE = "2a10dc34"
RELEASES = (RELEASED, SECOND_RELEASE, THIRD_RELEASE, FOURTH_RELEASE, FIFTH_RELEASE, SIXTH_RELEASE, SEVENTH_RELEASE)
ROOT = Path(__file__).parents[2]

first_release_loses_a_peer = pytest.mark.skipif(
    bool(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).options & getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)),
    reason=f"{RELEASED} spins at the end of a link under this Python's ssl module; Python 3.11.4 or newer runs this test",
)


def chosen_releases(variables):
    """The releases whose nodes join rooms in a run with these ``variables``."""
    if variables.get("MESHD_TEST_RELEASES") != "some":
        return RELEASES
    *earlier, newest = RELEASES
    return earlier[int(variables["MESHD_SEED"]) % len(earlier)], newest


def room_with(*commits):
    """The mark of a test that has nodes of these releases in a room. It runs if any of them is chosen."""
    is_left_out = set(commits).isdisjoint(chosen_releases(os.environ))
    return pytest.mark.skipif(is_left_out, reason="this seed has chosen another release")


def rooms_with(*commits):
    """The parameters of a test that runs once for each of these releases."""
    return [pytest.param(commit, marks=room_with(commit)) for commit in commits]


def export(commit: str, folder: Path, part: str = "meshd") -> Path:
    """Put the package of ``commit``, or another part, into ``folder``. Raises CalledProcessError where git does not have it."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, part], capture_output=True, check=True).stdout
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive, check=True)
    return folder


@contextlib.contextmanager
def code_from(folder: Path):
    """Processes that are started inside import meshd from ``folder``."""
    with contextlib.chdir(folder), mock.patch.dict(os.environ, PYTHONPATH=str(folder)):
        yield
