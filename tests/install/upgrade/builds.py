"""Other builds of this meshd."""

import re
import shutil
from pathlib import Path

import meshd

CRASHES = "import os\n\n\ndef start(*_):\n    os._exit(2)\n"
"""For the end of daemon.py: the build can be imported, and ends with the status that no supervisor retries."""


def copy(place, version, daemon=""):
    """Copy the package into a folder, with another version and more lines in daemon.py."""
    package = shutil.copytree(
        Path(meshd.__file__).parent, place / "meshd", ignore=shutil.ignore_patterns("__pycache__")
    )
    init = package / "__init__.py"
    init.write_text(re.sub(r'__version__ = ".*"', f'__version__ = "{version}"', init.read_text()))
    with (package / "daemon.py").open("a") as file:
        file.write(daemon)
    return place
