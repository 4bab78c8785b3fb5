"""The devices of a platform test. Each has its own network, processes and disk, and a plug that can be pulled."""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from meshd import system
from meshd.vocabulary import HTTP_PORT
from tests import rooms

PATIENCE_S = 900  # an emulated processor is about thirty times slower

# The disk is an overlay, so the roots in the cache stay as they are.
_MOUNT = """
    mkdir -p disk work root
    mount -t overlay overlay -o "lowerdir=$LAYERS,upperdir=$PWD/disk,workdir=$PWD/work" root
"""
KERNEL_FOLDERS = "mount -t proc proc root/proc; mount --rbind /dev root/dev; mount --rbind /sys root/sys"
CHROOT = shutil.which("chroot")
IDLE = "touch booted; while :; do sleep 1000; done"  # a shell reaps orphans


class Device:
    """A device with this machine's own system and meshd. Subclasses bring another system, which has no meshd yet."""

    wheels = ()  # what it needs of the package index
    archive = None  # its llama.cpp, unless it takes that of the inviting node

    def __init__(self, name, variables=None, **settings):
        self.name = name
        self.variables = variables or {}
        self.settings = settings
        self._power = None

    def place(self, lab, host, folder):
        """Give it a place in a room."""
        self._network = f"/run/netns/{lab.namespace(host)}"
        self.folder = folder
        self.url = f"http://{lab.address(host)}:{HTTP_PORT}"
        self.state.mkdir(parents=True)

    @property
    def state(self):
        """Its state folder, as this machine sees it."""
        return self.folder / "state"

    def configure(self, **settings):
        """Write `meshd.toml`."""
        self.settings = {"name": self.name, **self.settings, **settings}
        text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in self.settings.items())
        (self.state / "meshd.toml").write_text(text)

    def use_index(self, url):
        """Name the package index in pip's settings."""

    def use_web(self, folder, url):
        """Put what else it downloads into the folder that is served at ``url``."""

    # --- power --------------------------------------------------------------------------------------------------------

    def _boot(self):
        """Return the script that ends in the first process of a new PID namespace, and its variables."""
        return f"exec unshare --pid --fork --kill-child --mount-proc sh -ec '{IDLE}'", {}

    def _is_up(self):
        return (self.folder / "booted").exists()

    def power_on(self):
        script, variables = self._boot()
        (self.folder / "booted").unlink(missing_ok=True)
        with (self.folder / "console").open("ab") as console:
            self._power = subprocess.Popen(
                ["nsenter", f"--net={self._network}", "unshare", "--mount", "sh", "-ec", script],
                cwd=self.folder,
                env={"PATH": os.environ["PATH"], **variables},
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
            )
        rooms.until(lambda: self._power.poll() is not None or self._is_up(), f"{self.name} boots", PATIENCE_S)
        assert self._power.poll() is None, (self.folder / "console").read_text()

    def _init(self):
        return rooms.children(self._power.pid)[-1]

    def power_off(self):
        """End all of its processes at once."""
        if self._power is not None and self._power.poll() is None:
            with contextlib.suppress(IndexError):
                system.kill(self._init())
            self._power.wait(PATIENCE_S)

    # --- commands -----------------------------------------------------------------------------------------------------

    def _as_owner(self):
        """Return the words that run a command as its owner would, within its namespaces."""
        variables = {**self.variables, "MESHD_STATE_DIR": self.state}
        return ["env", *(f"{name}={value}" for name, value in variables.items())]

    def words(self, *command):
        return ["nsenter", "--all", f"--target={self._init()}", *map(str, (*self._as_owner(), *command))]

    def attempt(self, *command):
        """Run a command, and return its exit status and output. What it leaves running is not waited for."""
        began = time.monotonic()
        with tempfile.TemporaryFile() as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            status = subprocess.call(self.words(*command), timeout=PATIENCE_S, start_new_session=True, **streams)
            output.seek(0)
            text = output.read().decode(errors="replace")
        with (self.folder / "console").open("a") as console:
            console.write(
                f"$ {shlex.join(map(str, command))}\n{text}({status} after {time.monotonic() - began:.0f} s)\n"
            )
        return status, text

    def run(self, *command):
        """Run a command that must succeed, and return its output."""
        status, text = self.attempt(*command)
        assert status == 0, f"{self.name}: {command} ended with {status}:\n{text}"
        return text

    def meshd(self, *arguments):
        return self.run(sys.executable, "-m", "meshd", *arguments)

    def join(self, invite, *switches):
        return self.meshd("join", invite["link"], *switches)


class Foreign(Device):
    """A device whose system is made of ``layers``, the topmost first. It gets meshd by an invite's line."""

    layers = ()
    home = "root"
    state_in_home = ".local/share/meshd"
    pip_conf = ".config/pip/pip.conf"
    python = ("python3",)
    program = ("/root/.local/bin/meshd",)

    @property
    def disk(self):
        """What was written to its file system."""
        return self.folder / "disk"

    @property
    def state(self):
        return self.disk / self.home / self.state_in_home

    def write(self, path, text):
        """Write a file while the power is off."""
        (self.disk / path).parent.mkdir(parents=True, exist_ok=True)
        (self.disk / path).write_text(text)

    def use_index(self, url):
        self.index = url
        host = url.split("/")[2]
        self.write(Path(self.home, self.pip_conf), f"[global]\nindex-url = {url}\ntrusted-host = {host}\n")

    def _mount(self):
        self.write("etc/hostname", f"{self.name}\n")
        self.write("etc/hosts", f"127.0.0.1 localhost {self.name}\n")
        return _MOUNT, {"LAYERS": ":".join(map(str, self.layers))}

    def _boot(self, first=":"):
        """``first`` runs in a user namespace of the device's own."""
        self.write("etc/passwd", "root:x:0:0::/root:/bin/sh\n")
        mount, variables = self._mount()
        init = shlex.quote(f"{KERNEL_FOLDERS}; {first}; {IDLE}")
        return f"{mount} exec unshare --map-root-user --mount --pid --fork --kill-child sh -ec {init}", variables

    def _as_owner(self):
        variables = {"HOME": "/root", "PATH": "/usr/bin", "LANG": "C.UTF-8", **self.variables}
        return ["env", "-i", *(f"{name}={value}" for name, value in variables.items()), CHROOT, self.folder / "root"]

    def meshd(self, *arguments):
        return self.run(*self.program, *arguments)

    def join(self, invite, *switches):
        _python, *arguments = shlex.split(invite["line"])
        return self.run(*self.python, *arguments, *switches)
