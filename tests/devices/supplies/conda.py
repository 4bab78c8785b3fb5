"""Programs from conda-forge, which run from any folder and on old systems."""

import os
import shutil
import tempfile

from tests.devices.supplies.cache import cached, run


def create(prefix, platform, *packages):
    """Install packages into a new folder."""
    assert shutil.which("micromamba"), f"{packages[0]} comes from conda-forge: install micromamba"
    with tempfile.TemporaryDirectory() as scratch:
        run(
            *("micromamba", "create", "--yes", "--no-rc", "--no-pyc", "--root-prefix", scratch, "--always-copy"),
            *("--prefix", prefix, "--platform", platform, "--override-channels", "--channel", "conda-forge", *packages),
            env={**os.environ, "HOME": scratch},  # or it would list the environment in the user's home
        )


@cached
def python(folder, version):
    """A Python for Linux, in the subfolder ``python``."""
    create(folder / "python", "linux-64", f"python={version}")
