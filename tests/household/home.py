"""The household's devices. Each runs a daemon in its own network namespace and cgroups, on its own disk."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import httpx

from benchmarks.rigs.cgroups import Limits
from meshd.cli.chaos import netlab
from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.links.identity import mesh_key
from meshd.vocabulary import HTTP_PORT, MESH_PORT
from tests.rooms import TORCH_PATIENCE_S

API_KEY = "household-0123456789abcdef"
# A node measures about this much less capacity than its device has memory.
OVERHEAD_MB = 420
_MIN_DISK_MB = 2048  # A device with more memory than this has a disk of that memory's size.


def lacking():
    """Return what this machine lacks for a household, or ""."""
    needs = "the household test needs Linux and root, for network namespaces, memory cgroups and loop devices"
    if reason := netlab.lacking():
        return f"{needs}: {reason}"
    try:
        with tempfile.TemporaryDirectory() as folder, Limits("trial", 100, None), _disk(Path(folder, "disk")):
            return ""
    except (OSError, subprocess.CalledProcessError) as error:
        return f"{needs}: {error}"


@contextlib.contextmanager
def _disk(folder, size_mb=_MIN_DISK_MB):
    """Mount an empty file system. A tmpfs would not do, because its files count as memory."""
    folder.mkdir()
    image = folder.with_suffix(".img")
    subprocess.run(["mkfs.ext4", "-q", "-m0", image, f"{size_mb}M"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop,nobarrier", image, folder], check=True, capture_output=True)
    image.unlink()
    try:
        yield folder
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


class Device(contextlib.ExitStack):
    """One device, with the meshd in the folder ``code``. Its temporary files are on its own disk too."""

    def __init__(self, home, number, memory_mb, code):
        super().__init__()
        self.number = number
        self.name = f"d{number}"
        self.memory_mb = memory_mb
        self._http = home.http
        self.disk = self.enter_context(_disk(home.room.home / self.name, max(_MIN_DISK_MB, memory_mb)))
        # The key is not on the disk, so that it can be rotated while that is full.
        self.key_file = self.disk.with_suffix(".key")
        self.temporary = self.disk / "tmp"
        self.temporary.mkdir()
        self.limits = self.enter_context(Limits(self.name, memory_mb, self.disk))
        self.limits.forbid_swap()
        # Unlike `ip netns exec`, nsenter leaves the cgroups visible, in which the node finds its limits.
        self._shell = ["nsenter", f"--net=/run/netns/{home.lab.namespace(number)}", *running(code)]
        self._shell += [f"TMPDIR={self.temporary}", f"MESHD_MESH_KEY={self.key_file}"]
        address = home.lab.address(number)
        within = [*self.limits.within, *self._shell]
        self.node = LocalNode(self.name, self.disk, f"{address}:{HTTP_PORT}", f"{address}:{MESH_PORT}", [], within)

    def get(self, path):
        """Return a JSON document of the node, or None if it does not respond with one."""
        try:
            return self._http.get(self.node.url + path, timeout=10).raise_for_status().json()
        except httpx.HTTPError:
            return None

    def post(self, path, body):
        """Send a request whose response does not matter."""
        with contextlib.suppress(httpx.HTTPError):
            self._http.post(self.node.url + path, json=body, timeout=60)

    def meshd(self, *arguments):
        """Run a command as the device's owner."""
        command = [*self._shell, f"MESHD_STATE_DIR={self.disk}", sys.executable, "-m", "meshd", *arguments]
        streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        return subprocess.run(command, timeout=TORCH_PATIENCE_S, check=False, **streams)

    def findings(self):
        """Return the findings of `meshd doctor`."""
        done = self.meshd("doctor", "--json")
        if done.returncode not in (0, 3):
            return [{"code": "doctor failed", "severity": "error", "text": done.stderr}]
        return json.loads(done.stdout)["findings"]

    def workers(self):
        """Return the ids of the engine processes, with the one that uses the most memory first."""
        resident = {}
        for pid in self.limits.pids:
            with contextlib.suppress(OSError):
                if b"llama_engine" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    resident[pid] = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        return sorted(resident, key=resident.get, reverse=True)


def running(code):
    """Return a command prefix for the meshd in the folder ``code``, with the spares that other tests turn off."""
    return ["env", f"--chdir={code}", "--unset=MESHD_SPARE_DISK_MB", f"PYTHONPATH={code}"]


class Home(contextlib.ExitStack):
    """A network of devices with one mesh key. The calling thread, and the threads that it starts, are on that network."""

    def __init__(self):
        super().__init__()
        self.devices = []
        self.released = []  # These devices run an older meshd.
        self._offline = []
        self._cutting = threading.Lock()  # Two outages may end at once, and the stale rules must not be applied last.

    def build(self, memory_mb, codes, logs):
        """Create the devices without starting them. Their logs are copied into the folder ``logs`` at the end."""
        self.lab = self.enter_context(netlab.NetLab(len(codes) + 1))
        self.enter_context(self.lab.inside(len(codes)))
        headers = {"Authorization": f"Bearer {API_KEY}"}
        unpooled = httpx.Limits(max_connections=None, max_keepalive_connections=0)
        self.http = self.enter_context(httpx.Client(headers=headers, limits=unpooled, trust_env=False))
        self.room = self.enter_context(LocalRoom(""))
        keys = self.room.home / "api-keys"
        keys.write_text(f"admin {API_KEY}\n")
        # The devices share this machine's CPUs, so each would otherwise start a thread for all of them.
        threads = max(1, len(os.sched_getaffinity(0)) // len(codes))
        self.room.common = ["--mdns", "--api-key-file", str(keys), "--threads", str(threads)]
        self.key = mesh_key.MeshKey.generate()
        for number, code in enumerate(codes):
            device = self.enter_context(Device(self, number, memory_mb[number], code))
            mesh_key.save(device.key_file, mesh_key.KeyRing((self.key,)))
            self.room.nodes[device.name] = device.node
            self.devices.append(device)
            device.node.log.touch()
            self.callback(shutil.copy, device.node.log, logs)
            self.callback(device.limits.kill_all)
            self.callback(self.room.kill, device.name)

    def events(self):
        """Return the events in all logs, in order of time. `at` is the device that logged the event."""
        found = [event | {"at": device} for device in self.devices for event in device.node.events()]
        return sorted(found, key=lambda event: event["t"])

    @contextlib.contextmanager
    def offline(self, device):
        """Drop all packets between a device and the others. Apps still reach it, as if they ran on it."""
        self._offline.append(device.number)
        self._cut_links()
        try:
            yield
        finally:
            self._offline.remove(device.number)
            self._cut_links()

    def links(self):
        """Return the directed links between the devices."""
        return [(one.number, other.number) for one in self.devices for other in self.devices if one is not other]

    def _cut_links(self):
        with self._cutting:
            self.lab.only_cut(link for link in self.links() if set(link) & set(self._offline))
