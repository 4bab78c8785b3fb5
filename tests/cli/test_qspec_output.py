"""How `meshd qspec` reads the output of the process that records."""

import sys

import pytest

from meshd.cli.pulling import qspec
from meshd.errors import LocalError
from meshd.models import trial_launcher

# The watchdog ends the script if it blocks on a full pipe.
NOISY = r"""
import os, sys, threading
threading.Timer(10, os._exit, [2]).start()
sys.stderr.write("warning\n" * 100_000 + "the cause\n")
os._exit(1)
"""


def test_more_warnings_than_a_pipe_holds_do_not_block_the_recording(tmp_path, monkeypatch):
    monkeypatch.setattr(trial_launcher, "module_command", lambda *_: [sys.executable, "-c", NOISY])
    with pytest.raises(LocalError, match="the cause"):
        qspec.record(tmp_path)
