"""This checkout and a release, as versions of meshd that a benchmark runs in turns."""

import subprocess
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from benchmarks.rigs.gguf_file import FOLDER, pulled
from benchmarks.rigs.llama_server import wait_for
from meshd.cli.local_room import LocalRoom
from meshd.system.python import module_command
from tests.released.checkout import ROOT, code_from, export


@dataclass(frozen=True)
class Version:
    """A folder with meshd's package, and the state folder into which that code pulls its models."""

    name: str
    code: Path
    state: Path

    def pulled(self, file):
        file = file.absolute()
        with code_from(self.code):
            return pulled(file, self.state)


CURRENT = Version("meshd", ROOT, FOLDER)


@cache
def release(commit):
    """Return the version of ``commit``. Its package is exported, and its kernels are compiled, on first use."""
    state = FOLDER / commit
    code = state / "code"
    if not code.exists():
        state.mkdir(parents=True, exist_ok=True)
        export(commit, Path(tempfile.mkdtemp(dir=state))).rename(code)
    with code_from(code):
        subprocess.run(module_command("meshd.install.kernels", "best"), check=True)
    return Version("release", code, state)


@contextmanager
def node_of(version, file, *flags):
    """Yield the URL of a ready node that serves the GGUF ``file``."""
    model = version.pulled(file)
    with LocalRoom(model.name, store=model.path.parent) as room:
        with code_from(version.code):
            node = room.add("n1", *flags)
        yield wait_for(node.url, "/readyz")


def in_turns(subjects, round_number):
    """Return the subjects in the order of this round. It alternates, so that a drift in the machine's speed favours none."""
    return list(subjects)[:: -1 if round_number % 2 else 1]
