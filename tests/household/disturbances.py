"""What can happen to a device. Each disturbance is a context manager that repairs its damage on exit."""

import contextlib
import subprocess
import sys
import threading

from meshd import system
from meshd.links.identity import mesh_key
from tests.models.storage.leftovers import fill
from tests.rooms import PATIENCE_S, until

# This program takes its memory over five seconds, and keeps it until its input is closed.
_HOG = """
import sys, time
held = []
for _ in range(50):
    held.append(b"x" * (int(sys.argv[1]) * 2**20 // 50))
    time.sleep(0.1)
sys.stdin.read()
"""


@contextlib.contextmanager
def _kill(home, device):
    home.room.kill(device.name)
    yield
    home.room.start(device.name)


@contextlib.contextmanager
def _power_cut(home, device):
    with home.offline(device):
        home.room.kill(device.name)
        yield
    home.room.start(device.name)


@contextlib.contextmanager
def _restart(home, device):
    home.room.stop(device.name)
    device.node.process.wait(PATIENCE_S)
    home.room.start(device.name)
    yield


@contextlib.contextmanager
def _freeze(home, device):
    home.room.freeze(device.name)
    yield
    home.room.thaw(device.name)


def _at_worker(action):
    @contextlib.contextmanager
    def disturb(home, device):
        """The node itself has to replace the worker."""
        for pid in device.workers()[:1]:
            action(pid)
            until(lambda pid=pid: pid not in device.workers(), f"{device.name} ends its worker")
        yield

    return disturb


@contextlib.contextmanager
def _full_disk(home, device):
    """Another program also takes whatever space the node frees."""
    has_ended = threading.Event()

    def keep_full():
        while not has_ended.wait(0.2):
            # The file system needs a few of the free blocks itself, so the allocation ends with an error.
            with contextlib.suppress(OSError):
                fill(device.disk)

    filling = threading.Thread(target=keep_full, daemon=True)
    filling.start()
    yield
    has_ended.set()
    filling.join()
    (device.disk / "filler").unlink(missing_ok=True)


@contextlib.contextmanager
def _memory_hog(home, device):
    command = [*device.limits.within, sys.executable, "-c", _HOG, str(device.memory_mb // 3)]
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        yield


@contextlib.contextmanager
def _key_rotation(home, device):
    """Add, use and drop a key on all devices, as docs/security.md describes."""
    old, new = home.key, mesh_key.MeshKey.generate()
    for keys in ((old, new), (new, old), (new,)):
        ids = [key.mesh_id() for key in keys]
        for each in home.devices:
            mesh_key.save(each.key_file, mesh_key.KeyRing(keys))
        until(lambda ids=ids: all(_has_keys(each, ids) for each in home.devices), "the nodes read their key files")
    home.key = new
    yield


def _has_keys(device, ids):
    return not device.node.alive or (device.get("/status") or {}).get("mesh_ids") == ids


DISTURB = {
    "kill": _kill,
    "power cut": _power_cut,
    "freeze": _freeze,
    "outage": lambda home, device: home.offline(device),
    "restart": _restart,
    "worker kill": _at_worker(system.kill),
    "worker freeze": _at_worker(system.suspend),
    "full disk": _full_disk,
    "memory hog": _memory_hog,
    "key rotation": _key_rotation,
}
