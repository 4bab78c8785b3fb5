"""A network of nodes with mDNS, and a last host that runs Avahi and an app."""

import contextlib
import json
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

from meshd.cli.chaos import netlab
from meshd.cli.local_room import LocalRoom
from meshd.links.identity import https_authority, mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from tests.environment import ROOT
from tests.rooms import MODEL, until

# The app's host gets its own /run and nsswitch.conf, so that this machine's resolver stays as it is.
_APP_HOST = """
mount -t tmpfs none /run && mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf || exit
avahi-daemon --no-drop-root --no-chroot --no-rlimits -f "$0/avahi.conf" </dev/null >"$0/avahi.log" 2>&1 &
exec "$@"
"""


def lacking():
    """Return what this machine lacks for such a network, or ""."""
    has_nss = any(Path("/usr/lib").glob("*/libnss_mdns4_minimal.so.2"))
    return netlab.lacking() or ("" if shutil.which("avahi-daemon") and has_nss else "avahi-daemon is not installed")


class Lan(contextlib.ExitStack):
    """``hosts`` devices for nodes, which are named n0, n1 and so on. The calling thread is on the app's host."""

    def __init__(self, hosts):
        super().__init__()
        self.lab = self.enter_context(netlab.NetLab(hosts + 1))
        self.enter_context(self.lab.inside(hosts))
        self.room = self.enter_context(LocalRoom(MODEL, common=["--mdns"]))
        self.use_key(MeshKey.generate())
        home = self.room.home
        (home / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files mdns4_minimal\n")
        (home / "avahi.conf").write_text("[server]\nenable-dbus=no\nuse-ipv6=no\n[publish]\ndisable-publishing=yes\n")
        (home / "ca.pem").write_bytes(https_authority.authority_pem(self.key, ()))
        app = ["env", f"SSL_CERT_FILE={home / 'ca.pem'}", "NO_PROXY=*", sys.executable, "-m", "tests.room.address_app"]
        command = self.lab.words(hosts, ["unshare", "--mount", "sh", "-c", _APP_HOST, home, *app])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._app = self.enter_context(subprocess.Popen(command, cwd=ROOT, **pipes))

    def use_key(self, key):
        self.key = key
        self.room.key = key.api_key()

    def set_keys(self, host, *keys):
        mesh_key.save(self.room.home / f"n{host}.key", KeyRing(keys))

    def add(self, host, *flags, key=None, through=()):
        self.set_keys(host, key or self.key)
        flags = ("--mesh-key", str(self.room.home / f"n{host}.key"), *flags)
        within = self.lab.words(host, ())
        node = self.room.add(
            f"n{host}", *flags, host=self.lab.address(host), join=False, within=within, through=through
        )
        self.callback(self.room.kill, node.name)

    def status(self, host, path="/status"):
        """Return a document of a node, or an empty dict."""
        node = self.room.nodes[f"n{host}"]
        url = f"{'https' if '--tls' in node.flags else 'http'}://{node.http}{path}"
        done = self.lab.run(host, ["curl", "-sfk", "-m5", "-H", f"Authorization: Bearer {self.room.key}", url])
        return json.loads(done.stdout) if done.returncode == 0 else {}

    def admitted(self, *hosts):
        """Wait until these nodes are replicas of each other."""

        def replicas():
            return (self.status(host, "/mesh/hive").get("min_replicas") for host in hosts)

        until(lambda: set(replicas()) == {len(hosts)}, "the nodes have admitted each other")

    def url(self, *hosts):
        """Wait until these nodes name one URL for the room, and return it."""

        def agreed():
            first, *others = (self.status(host).get("room_url") for host in hosts)
            return all(other == first for other in others) and first

        return until(agreed, "the nodes agree on the room's URL")

    def call(self, *words):
        print(json.dumps(words), file=self._app.stdin, flush=True)
        return json.loads(self._app.stdout.readline())

    def _insist(self, action, sdk, url):
        """Send the app's chat until that succeeds, and return the result."""
        request = action, sdk, url, self.room.key, MODEL.partition(",")[0], self._messages
        return until(lambda: "result" in (got := self.call(*request)) and got, f"{sdk} at {url}")["result"]

    def begin(self, sdk, url, *hosts):
        """Start a long response to a new chat, and wait until these nodes have replicated its prompt."""
        self._messages = [{"role": "user", "content": f"{secrets.token_hex()} Tell me more about the sea. " * 20}]
        self._insist("begin", sdk, url)
        until(lambda: all(self.status(host)["copies_behind"] < 32 for host in hosts), "the prompt is replicated")

    def retry(self, sdk, url):
        """Let that response break off and repeat its request. Return the share of the prompt that was cached, if known."""
        self.call("finish")
        return self._insist("ask", sdk, url)

    def resolve(self, url):
        """Return the host to which the app's device resolves a URL, or None."""
        addresses = self.call("resolve", urlsplit(url).hostname).get("result", ())
        return next((int(address.rpartition(".")[2]) - 1 for address in addresses), None)

    def responders(self):
        """Return the running nodes that answer for a room's name, according to their logs."""

        def answers(node):
            events = [event for event in node.events() if event["ev"] in ("room_name", "listening")]
            return node.alive and events and events[-1].get("answers")

        return [int(name[1:]) for name, node in self.room.nodes.items() if answers(node)]

    def settled(self, url, among):
        """Wait until just one of these hosts answers for the URL and the app resolves it to that, and return the host."""

        def found():
            hosts = [host for host in self.responders() if host in among]
            return len(hosts) == 1 and self.resolve(url) == hosts[0] and hosts

        return until(found, f"{url} settles on one of {among}")[0]

    @contextlib.contextmanager
    def failed(self, host, *, power):
        """Kill a node, and start it again after the block. Without ``power`` its host sends nothing meanwhile."""
        self.lab.plug(host, up=power)
        self.room.kill(f"n{host}")
        yield
        self.lab.plug(host, up=True)
        self.room.start(f"n{host}")
