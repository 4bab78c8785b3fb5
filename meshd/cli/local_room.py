"""A room of real daemons on loopback, for the demo, tests and benchmarks.

Each node is a separate process with its own state folder, ports and log. The nodes share one model store, so their shards are
mapped from one physical copy. Nodes are stopped by pid, never by name.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import random
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

from meshd import system
from meshd.cli.shared.reports import first_hive, status_of
from meshd.client import Client
from meshd.errors import LocalError, MeshdError
from meshd.status.model import ModelState
from meshd.system.python import module_command
from meshd.vocabulary import HTTP_PORT, MESH_PORT

# Local nodes get their ports from this range. It is below the ephemeral ports, which any outbound connection could take
# before a node starts or while it is down.
_PORTS: Final = range(12_000, 32_000)


@dataclass(slots=True)
class LocalNode:
    """One local daemon, which keeps its addresses across restarts. `within` is a command prefix that enters a namespace."""

    name: str
    home: Path
    http: str
    mesh: str
    flags: list[str]
    within: Sequence[str] = ()
    process: subprocess.Popen[bytes] | None = None
    starts: int = 0
    module: str = "meshd"

    @property
    def url(self) -> str:
        return f"http://{self.http}"

    @property
    def log(self) -> Path:
        return self.home.parent / f"{self.name}.log"  # The log is outside the state folder, so that it survives `wipe`.

    @property
    def alive(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def log_tail(self) -> str:
        return "\n".join(self.log.read_text("utf-8", "replace").splitlines()[-15:])

    def events(self) -> list[dict[str, Any]]:
        """Every event the node logged so far."""
        found = []
        with contextlib.suppress(FileNotFoundError):
            for line in self.log.read_text(encoding="utf-8", errors="replace").splitlines():
                if line.startswith("{"):
                    with contextlib.suppress(ValueError):
                        found.append(json.loads(line))
        return found


@dataclass(slots=True)
class LocalRoom:
    """A room of daemons on one host. As a context manager, it stops them and removes their folders on exit."""

    model: str
    store: Path | None = None
    host: str = "127.0.0.1"
    common: Sequence[str] = ()
    key: str | None = None
    nodes: dict[str, LocalNode] = field(default_factory=dict)
    home: Path = field(default_factory=lambda: Path(tempfile.mkdtemp(prefix="meshd-room-")))

    def __enter__(self) -> LocalRoom:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- nodes --------------------------------------------------------------------------------------------------------

    def add(
        self,
        name: str,
        *flags: str,
        host: str | None = None,
        join: bool = True,
        within: Sequence[str] = (),
        through: Sequence[str] = (),
        module: str = "meshd",
    ) -> LocalNode:
        """Create and start a node that joins the first node.

        `within` is a command prefix that enters a network namespace, where the node uses the default ports. `through`
        is any other command prefix, and `module` is the program.
        """
        host = host or self.host
        where = f"[{host}]" if ":" in host else host
        ports = (HTTP_PORT, MESH_PORT) if within else free_ports(host, 2)
        http, mesh = (f"{where}:{port}" for port in ports)
        node = LocalNode(name, self.home / name, http, mesh, list(flags), (*within, *through), module=module)
        self._make_home(node)
        if join and self.nodes:
            node.flags += ["--join", next(iter(self.nodes.values())).mesh]
        self.nodes[name] = node
        self.start(name)
        return node

    def _make_home(self, node: LocalNode) -> None:
        node.home.mkdir(parents=True)
        if self.store is not None:
            system.link_folder(node.home / "models", self.store)

    def start(self, name: str) -> None:
        """Start or restart a node, with the same folder and addresses."""
        node = self.nodes[name]
        if node.alive:
            return
        command = [
            *node.within,
            *module_command(node.module, "start", "--name", name, "--state-dir", node.home),
            *("--http", node.http, "--mesh", node.mesh, "--no-mdns", "--event-log", "json"),
            *(["--model", self.model] if self.model else []),
            *self.common,
            *node.flags,
        ]
        variables = {
            # Stop the nodes from backing off when other programs use the CPU, because their clients run on the same
            # machine.
            "MESHD_YIELD": "false",
            **os.environ,
            "PYTHONUNBUFFERED": "1",
        }
        with node.log.open("ab") as out:
            node.process = subprocess.Popen(  # noqa: S603 - meshd builds this command itself.
                command, stdout=out, stderr=out, stdin=subprocess.DEVNULL, env=variables
            )
        node.starts += 1

    def stop(self, name: str) -> None:
        """Ask the daemon to drain and leave. Does not wait."""
        for pid in self.processes(name)[:1]:
            system.ask_to_stop(pid)

    def remove(self, name: str) -> None:
        """Stop a node for good."""
        self.stop(name)
        self._await_exit(name)
        del self.nodes[name]

    def _await_exit(self, name: str) -> None:
        if process := self.nodes[name].process:
            try:
                process.wait(8)
            except subprocess.TimeoutExpired:
                self.kill(name)

    def kill(self, name: str) -> None:
        """Simulate a power loss."""
        for pid in self.processes(name):
            system.kill(pid)
        if process := self.nodes[name].process:
            process.wait(10)

    def freeze(self, name: str) -> None:
        """Simulate a hang."""
        for pid in self.processes(name):
            system.suspend(pid)

    def thaw(self, name: str) -> None:
        """Resume a frozen node."""
        for pid in self.processes(name):
            system.resume(pid)

    def processes(self, name: str) -> list[int]:
        """Return the pids of a running daemon and its workers, all of which a simulated device failure must affect."""
        process = self.nodes[name].process
        return [process.pid, *system.descendants(process.pid)] if process and process.poll() is None else []

    def wipe(self, name: str) -> None:
        """Kill a node and erase its state, including its identity."""
        node = self.nodes[name]
        self.kill(name)
        shutil.rmtree(node.home)
        self._make_home(node)

    # --- the room -----------------------------------------------------------------------------------------------------

    def client(self, *names: str, timeout_s: float = 60.0) -> Client:
        """Return a client that sends its requests to the named nodes (default: all)."""
        urls = [self.nodes[name].url for name in names or self.nodes]
        return Client(urls, key=self.key, timeout_s=timeout_s)

    def wait(
        self, *, nodes: int | None = None, replicas: int = 1, timeout_s: float = 60.0, at: Sequence[str] = ()
    ) -> None:
        """Wait until every node (or those in ``at``) sees ``nodes`` nodes and ``replicas`` replicas of each layer.

        Raises LocalError, with the unmet condition and the log tail, if a node exits or after ``timeout_s`` without progress.
        Only new loading states count as progress, so an engine in a crash loop times out.
        """
        want = nodes if nodes is not None else sum(node.alive for node in self.nodes.values())
        give_up, shown = time.monotonic() + timeout_s, set[str]()
        for name in at or [name for name, node in self.nodes.items() if node.alive]:
            with self.client(name, timeout_s=5) as client:
                while lacking := _lacking(client, want, replicas):
                    if new := _loading(client) - shown:
                        give_up, shown = time.monotonic() + timeout_s, shown | new
                    if time.monotonic() >= give_up or not self.nodes[name].alive:
                        suspects = [node for node in self.nodes.values() if node.name == name or not node.alive]
                        tail = "\n".join(node.log_tail() for node in suspects)
                        raise LocalError(f"{name}: {lacking}\n{tail}")
                    time.sleep(0.2)

    def close(self) -> None:
        """Stop every node and remove the folders."""
        for name, node in self.nodes.items():
            if node.alive:
                self.thaw(name)
                self.stop(name)
        for name in self.nodes:
            self._await_exit(name)
        shutil.rmtree(self.home, ignore_errors=True)


def _lacking(client: Client, nodes: int, replicas: int) -> str:
    """Return the condition that a node has not met yet, or ""."""
    try:
        status = status_of(client)
        if status.state not in (ModelState.READY, ModelState.OBSERVER):
            return f"{status.state}: {status.reason}"
        hive = first_hive(client)
    except MeshdError as error:
        return error.message
    if hive.nodes < nodes or hive.min_replicas < replicas:
        return f"sees {hive.nodes} of {nodes} nodes, {hive.min_replicas} of {replicas} replicas ({hive.status})"
    return ""


def _loading(client: Client) -> set[str]:
    """Return every node's loading state, as one node reports it."""
    try:
        room = client.get("/mesh/peers")
    except MeshdError:
        return set()
    return {f"{node['name']} {node['layers']} {node['loading']}" for node in (room["self"], *room["peers"]) if node}


def free_ports(host: str, count: int) -> list[int]:
    """Return ports that are free for both TCP and UDP, and were not returned recently. Raises LocalError."""
    free = (port for port in islice(_next_ports(), len(_PORTS)) if _is_free(host, port))
    if len(found := list(islice(free, count))) < count:
        raise LocalError(
            f"{host} has no free ports between {_PORTS[0]} and {_PORTS[-1]}, so the nodes cannot start; close "
            "programs that use these ports, then try again"
        )
    return found


@cache
def _next_ports() -> Iterator[int]:
    """Return this process's cycle of candidate ports, shuffled so that concurrent processes rarely collide."""
    return cycle(random.Random().sample(_PORTS, len(_PORTS)))  # noqa: S311


def _is_free(host: str, port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(_family(host), kind) as probe:
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                    raise
                return False
    return True


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET
