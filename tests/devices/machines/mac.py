"""A stock Mac, played by this Linux on x86: Python 3.9, and stand-ins for uv, launchd, Metal and the memory's figures."""

import hashlib
import json
import shlex
import shutil
import sys
import tarfile
from pathlib import Path

import psutil

from meshd.cli.local_room import free_ports
from meshd.install.archives import ARCHIVES
from meshd.install.bootstrap import FETCHED_PYTHON
from tests.checkout import copy_checkout
from tests.devices.supplies import conda, libraries, package_index
from tests.devices.supplies.cache import run
from tests.environment import ROOT
from tests.fakes import gpu
from tests.install.pythons import program, uv_script

METAL = gpu.StandIn(16 * 1024 * 2 // 3, metal=True)
_HERE = Path(__file__).parent
_TOOLS = ("sh", "cp", "mkdir", "dirname", "ln", "id", "uname")


class Mac:
    """All of it lies in ``home``. Its owner has a checkout, and a terminal in it."""

    def __init__(self, home):
        self.home = home
        self.state = home / "Library/Application Support/meshd"
        self._checkout = home / "checkout"
        self._of_the_system = {
            "HOME": str(home),
            "PATH": str(home / "bin"),
            "PYTHONPATH": str(home / "pretence"),
            "PRETEND_PLATFORM": "darwin",
            "MESHD_TEST_GPUS": str(METAL),
        }
        self._of_the_terminal = {
            "PATH": f"{home}/.local/bin:{home}/bin",
            "PIP_CONFIG_FILE": "/dev/null",
            "PIP_NO_INDEX": "1",
            "PIP_FIND_LINKS": str(home / "downloads"),
            "MESHD_LLAMA_MIRROR": str(home / "downloads"),
            "MESHD_STATE_DIR": str(self.state),  # platformdirs sees Linux
        }
        for folder in (self.state, *(home / name for name in ("bin", "pretence", "downloads", "launchd"))):
            folder.mkdir(parents=True)
        http, mesh = free_ports("127.0.0.1", 2)
        settings = f'http = "127.0.0.1:{http}"\nmesh = "127.0.0.1:{mesh}"\nmdns = false\nyield = false\n'
        (self.state / "meshd.toml").write_text(settings)
        copy_checkout(self._checkout)
        self._pretend()
        self._add_programs()
        self._add_downloads()

    def types(self, *command):
        """Run a command that must succeed, and return its output."""
        return run(*command, cwd=self._checkout, env=self._of_the_system | self._of_the_terminal)

    def _pretend(self):
        (self.home / "pretence/pretend.py").symlink_to(ROOT / "tests/platforms/pretend/sitecustomize.py")
        (self.home / "pretence/sitecustomize.py").symlink_to(_HERE / "mac_sitecustomize.py")
        (self.home / "pretence/psutil").symlink_to(Path(psutil.__file__).parent)  # pip sees Linux, and leaves it out
        kernels = self._checkout / "meshd/inference/llama_engine/kernels/built"
        shutil.copy(kernels / "avx2.so", kernels / "avx2.dylib")

    def _add_programs(self):
        for tool in _TOOLS:
            (self.home / "bin" / tool).symlink_to(shutil.which(tool))
        (self.home / "bin/python3").symlink_to(conda.python("3.9") / "python/bin/python3")
        newer = conda.python(FETCHED_PYTHON) / "python/bin/python3"
        program(self.home / "bin/uv", uv_script(self.home, "cpython-3.15-macos-aarch64-none", "arm64", newer))
        launchctl = shlex.join(map(str, (sys.executable, "-I", _HERE / "launchctl.py", self.home / "launchd")))
        program(self.home / "bin/launchctl", f'exec {launchctl} "$@"')
        (self.home / "launchd/variables").write_text(json.dumps(self._of_the_system))

    def _add_downloads(self):
        """The archive for Apple silicon is this Linux's with Metal's stand-in, so the checkout pins that one's hash."""
        downloads = self.home / "downloads"
        for file in (*package_index.wheels("x86_64", python=FETCHED_PYTHON), *package_index.installers_wheels()):
            if not (downloads / file.name).exists():
                (downloads / file.name).symlink_to(file)
        (official,) = ARCHIVES["Darwin", "aarch64"][0].files
        archive = downloads / official.name
        with tarfile.open(libraries.own_archive()) as own, tarfile.open(archive, "w:gz", compresslevel=1) as tar:
            for member in own:
                tar.addfile(member, own.extractfile(member) if member.isfile() else None)
            tar.add(gpu.build(self.home), "libggml-metal.so")
        pins = self._checkout / "meshd/install/archives.py"
        pins.write_text(pins.read_text().replace(official.sha256, hashlib.sha256(archive.read_bytes()).hexdigest()))
