import functools
import subprocess

import pytest

from tests.released.checkout import export


@pytest.fixture(scope="session")
def code_of(tmp_path_factory):
    """Returns the folder with a commit's package, or skips. Tests share it, so that its modules are compiled once."""

    @functools.cache
    def exported(commit):
        try:
            return export(commit, tmp_path_factory.mktemp("released"))
        except (OSError, subprocess.CalledProcessError):
            pytest.skip(f"needs git and the commit {commit}")

    return exported
