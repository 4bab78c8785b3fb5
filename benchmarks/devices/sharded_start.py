"""The time from `meshd run` to the first token on two nodes that each hold only part of a model, against one that holds it all.

``SHARDED_START_MODEL`` is "experts", "dense" or a GGUF file, and ``SHARDED_START_SOURCES`` is "file hub".

The model comes from a file, and from a hub on loopback at 100 MB/s. The nodes are running with empty stores, and the page
cache is cold. They share this machine's cores and disk. The default model has 13 GB, and needs 40 GB of disk. Linux only.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from benchmarks import Recorder
from benchmarks.devices.real_size import HUB_MODEL, PATIENCE_S, QUESTION, file_of, hub_with, uncache
from benchmarks.rigs.gguf_file import FOLDER
from benchmarks.rigs.two_devices import CAPACITY
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import peers_of
from meshd.errors import MeshdError
from meshd.links.identity import mesh_key
from meshd.models.storage.store import ModelStore
from meshd.system.python import module_command
from meshd.vocabulary import MB
from tests.rooms import until

PART_OF = "large_models"
MODEL = os.environ.get("SHARDED_START_MODEL", "experts")
SOURCES = os.environ.get("SHARDED_START_SOURCES", "file hub").split()


def run() -> None:
    measure(Recorder("sharded_start"))


def measure(out: Recorder) -> None:
    """Record one row per source."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installation has its bytecode.
    FOLDER.mkdir(exist_ok=True)
    file = file_of(MODEL)
    with hub_with(file) as hub:
        for source in SOURCES:
            name = {"file": str(file), "hub": HUB_MODEL}[source]
            one_s, _ = _first_token(file, name, hub.endpoint, nodes=1)
            two_s, recorded_s = _first_token(file, name, hub.endpoint, nodes=2)
            times = {"one_node_s": one_s, "two_nodes_s": two_s, "trial_run_ended_s": recorded_s}
            out.row(what="sharded start", model=file.stem, source=source, **times, ratio=two_s / one_s)


def _first_token(file: Path, name: str, endpoint: str, *, nodes: int) -> tuple[float, float | None]:
    """Return the seconds until the first token, and until the end of the trial run if that came first."""
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder:
        _, key_file = new_mesh_key(Path(folder))
        api_key = mesh_key.load(Path(key_file)).api_keys()[0]
        environment = ["env", f"HF_ENDPOINT={endpoint}", f"MESHD_MESH_KEY={key_file}"]
        limit = ["--capacity-mb", str(int(CAPACITY * file.stat().st_size / MB))] if nodes > 1 else []
        with LocalRoom("", common=limit, key=api_key, home=Path(folder) / "room") as room:
            first, *_ = [room.add(f"n{number + 1}", through=environment) for number in range(nodes)]
            until(lambda: _members(room) == nodes, "the room has formed")
            uncache(file)
            command = module_command("meshd", "run", name, QUESTION, "--max-tokens", "1", "--state-dir", first.home)
            began = time.time()
            try:
                quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
                subprocess.run([*environment, *command], check=True, timeout=PATIENCE_S, **quiet)
                seconds = time.time() - began
            finally:
                sys.stderr.writelines(node.log.read_text() for node in room.nodes.values())
            (stored,) = ModelStore.under(first.home).models()
            return seconds, stored.qspec.stat().st_mtime - began if stored.qspec.is_file() else None


def _members(room: LocalRoom) -> int:
    with suppress(MeshdError), room.client("n1") as client:
        return len(peers_of(client).present)
    return 0
