"""A room of devices on a network of its own. This machine's node invites them, and holds all but two layers."""

import contextlib
import functools
import hashlib
import json
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from meshd.cli.chaos import netlab
from meshd.cli.shared.common import api_key
from meshd.client import Client
from meshd.models.hash_model import is_hash_model
from tests import rooms
from tests.devices.machines.devices import PATIENCE_S, Device
from tests.devices.supplies import package_index
from tests.devices.supplies.cache import cached, run

MODEL = "smollm2-135m"
PROMPT = "Once upon a time, in a small village by the sea,"
TOKENS = 48
# The inviting node's layers, and those of every other device.
DEVICES_FIRST = ("2..30", "0..2")
DEVICES_LAST = ("0..28", "28..30")
# Without a prefix cache no answer rests on what another device has computed.
SETTINGS = {"model": MODEL, "threads": 1, "yield": False, "prefix_cache_mb": 0, "capacity_mb": 1000}


@cached
def _store(folder, model):
    run(sys.executable, "-m", "meshd", "pull", model, "--state-dir", folder)


class _Files(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


class Room:
    def __init__(self, inviter, devices, split):
        self.inviter = inviter
        self.devices = devices
        self._devices_first = split[1].startswith("0..")

    def client(self, at=None):
        return Client((at or self.inviter).url, key=api_key(self.inviter.state), timeout_s=PATIENCE_S)

    def peer(self, device, at=None):
        """Return what a node knows of a device; {} if nothing."""
        with self.client(at) as client:
            peers = rooms.tried(lambda: client.get("/mesh/peers")) or {"self": None, "peers": []}
        return next((peer for peer in (peers["self"], *peers["peers"]) if peer and peer["name"] == device.name), {})

    def proven(self, device, at=None):
        """Wait until a device serves layers that it has proven to a node, and return what that knows of it."""

        def serving():
            time.sleep(0.5)  # an emulated node would do little else than answer
            peer = self.peer(device, at)
            return peer if peer.get("state") == "alive" and peer["layers"] and peer["admitted"] else None

        return rooms.until(serving, f"{device.name} is proven; see {device.state}/meshd.log", PATIENCE_S)

    def join(self, *switches):
        """Let all devices follow an invite."""
        invites = [json.loads(self.inviter.meshd("invite", "--json")) for _ in self.devices]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda device, invite: device.join(invite, *switches), self.devices, invites))

    def drain(self, device, *, draining=True):
        """Take a device out of the routes, or bring it back."""
        with self.client(device) as client:
            client.post("/admin/drain" if draining else "/admin/resume", {})
        state = "draining" if draining else "alive"
        rooms.until(lambda: self.peer(device).get("state") == state, f"{device.name} is {state}", PATIENCE_S)

    def route(self, device):
        names = [device.name, self.inviter.name]
        return names if self._devices_first else names[::-1]

    def answer(self, device, at=None, strike=None, prompt=PROMPT):
        """Ask a node for an answer that a device computes its layers of. ``strike`` is called after a few tokens."""
        for each in (self.inviter, device):
            self.proven(each, at)
        with self.client(at) as client:
            how = {"strike": strike and (lambda _: strike()), "hops": (0,), "after": 4}
            return rooms.streamed(
                client, prompt=prompt, max_tokens=TOKENS, route=self.route(device), drafts=False, **how
            )


@contextlib.contextmanager
def room_of(devices, folder, split=DEVICES_LAST, model=MODEL, store=None, **settings):
    """Yield the room while its devices are switched on and have not joined. This thread is on its network meanwhile.

    ``store`` has the model, if that is not to be pulled. ``settings`` are the inviting node's.
    """
    if reason := netlab.lacking():
        pytest.fail(reason)
    if store is None and not is_hash_model(model):
        store = _store(model) / "models"
    inviter = Device("inviter")
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(netlab.NetLab(1 + len(devices)))
        stack.enter_context(lab.inside(0))
        url = stack.enter_context(_serving(folder / "web", lab.address(0)))
        for host, device in enumerate([inviter, *devices]):
            device.place(lab, host, folder / device.name)
            device.configure(**SETTINGS | {"model": model}, layers=split[device is not inviter])
            _supply(device, folder / "web", url)
            stack.callback(device.power_off)
            device.power_on()
        if store is not None:
            shutil.copytree(store, inviter.state / "models")
        inviter.configure(**settings)
        inviter.meshd("key", "new")
        inviter.meshd("restart")
        room = Room(inviter, devices, split)
        room.proven(inviter)
        yield room


def _supply(device, web, url):
    package_index.publish(web / "simple", device.wheels)
    device.use_index(f"{url}/simple")
    device.use_web(web, url)
    if device.archive:
        (web / f"{device.name}.tar.gz").symlink_to(device.archive)
        sha256 = hashlib.sha256(device.archive.read_bytes()).hexdigest()
        device.configure(llama_archive=f"{url}/{device.name}.tar.gz#sha256={sha256}")


@contextlib.contextmanager
def _serving(folder, address):
    folder.mkdir()
    with ThreadingHTTPServer((address, 0), functools.partial(_Files, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{address}:{server.server_port}"
        finally:
            server.shutdown()
