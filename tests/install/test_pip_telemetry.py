"""What a package index learns from the pip that meshd runs."""

import os
import re
import sys
from pathlib import Path

import pytest

from meshd.fleet.device import pip
from meshd.install import bootstrap
from tests.models.download.hub_server import Hub

PYTHON = Path(sys.executable)


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["installer", "fleet"])
def test_pip_and_its_subprocesses_send_only_their_version(tmp_path, monkeypatch, caller):
    """The fleet's pip starts a second one for ``--python``, which starts a third for the build requirements."""
    (tmp_path / "pyproject.toml").write_text('[build-system]\nrequires = ["absent"]\nbuild-backend = "absent"\n')
    install = {
        "installer": lambda: bootstrap.pip_install(PYTHON, "it", ["absent"]),
        "fleet": lambda: pip.call(["install", tmp_path], tmp_path, python=PYTHON),
    }[caller]
    requests = []
    with Hub(tmp_path).running() as index:
        index.intercept = lambda request: requests.append((request.path, request.headers["User-Agent"])) or 404
        for name in [name for name in os.environ if name.startswith("PIP_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("PIP_INDEX_URL", index.endpoint)
        with pytest.raises(bootstrap.PackageMissing, match="absent"):
            install()
    assert {(path, re.sub(r"[\d.]+$", "", agent)) for path, agent in requests} == {("/absent/", "pip/")}
