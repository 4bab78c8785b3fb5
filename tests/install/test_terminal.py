"""A build's progress reaches the user although the installer hides its output."""

import os
import select
import subprocess
import sys

import pytest

from tests.source_tree import ROOT

INSTALLER = """
import os, subprocess, sys
os.login_tty(int(sys.argv[1]))
build = [sys.executable, "-S", "-c", "from meshd.install.terminal import say; say('compiling')"]
subprocess.run(build, capture_output=True, start_new_session=sys.argv[2] == "pipx", check=True)
"""


@pytest.mark.skipif(os.name == "nt", reason="needs a pseudo-terminal")
@pytest.mark.parametrize("like", ["pip", "pipx"])
def test_a_line_reaches_the_terminal_once(like):
    screen, terminal = os.openpty()
    try:
        subprocess.run(
            [sys.executable, "-Sc", INSTALLER, str(terminal), like], pass_fds=[terminal], cwd=ROOT, check=True
        )
        assert select.select([screen], [], [], 10)[0]
        assert os.read(screen, 1000).split() == [b"compiling"]
    finally:
        os.close(screen)
        os.close(terminal)
