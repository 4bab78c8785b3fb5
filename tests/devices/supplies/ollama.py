"""The real Ollama, in conda-forge's build for processors."""

from tests.devices.supplies import conda
from tests.devices.supplies.cache import cached

PACKAGE = "ollama=0.24=cpu*"


@cached
def _ollama(folder, package):
    conda.create(folder / "ollama", "linux-64", package)


def program():
    """Return the path of the ``ollama`` command."""
    return _ollama(PACKAGE) / "ollama" / "bin" / "ollama"
