"""Prints a cached folder with the wheels that `make` installs. This module needs only the standard library and pip.

With a package index, pip spends most of an installation on reading the list of each project's files.
"""

import sys
import sysconfig
import tomllib

from tests.devices.supplies.cache import cached, run
from tests.environment import ROOT


@cached
def _pinned_wheels(folder, requirements, constraints, _abi):
    (folder / "constraints.txt").write_text(constraints, encoding="utf-8")
    run(sys.executable, "-m", "pip", "wheel", "-c", folder / "constraints.txt", "-w", folder, *requirements)


def pinned_wheels():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    project, extras = settings["project"], settings["project"]["optional-dependencies"]
    requirements = settings["build-system"]["requires"] + project["dependencies"] + extras["engine"] + extras["dev"]
    constraints = (ROOT / "constraints.txt").read_text(encoding="utf-8")
    return _pinned_wheels(requirements, constraints, sysconfig.get_config_var("SOABI"))


if __name__ == "__main__":
    print(pinned_wheels())
