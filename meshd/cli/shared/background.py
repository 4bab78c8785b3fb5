"""Finds, starts and stops the node that belongs to a state folder.

A node started here runs detached and logs to that folder. The folder's lock shows whether a node is running, and
`ADDRESS_FILE` holds its address. Functions raise LocalError or UsageError.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from meshd import config, system
from meshd.cli.shared.common import api_key
from meshd.cli.shared.https import authority_of
from meshd.cli.shared.reports import peers_of, status_of
from meshd.client import Client, NoEntry
from meshd.errors import LocalError, MeshdError
from meshd.hosting.stored.former_store import note_former_store
from meshd.install.upgrade import trial
from meshd.links.identity import node_key
from meshd.models.storage.store import ModelStore
from meshd.status.documents import PeersDocument, StatusDocument
from meshd.system.python import module_command
from meshd.system.state_folder import ADDRESS_FILE, LOG_FILE, STORE_FILE, holder_of, naming_the_folder
from meshd.system.work_limit import WorkLimit
from meshd.vocabulary import HTTP_PORT, Endpoint

# Startup may use this much CPU time, or stall for this long. A Raspberry Pi is slow on its first start, when Python
# compiles the daemon's modules.
START_S: Final = 60.0
# This is how long to wait for a node to exit after asking it to stop.
STOP_S: Final = 45.0
_POLL_S: Final = 0.1
_Document = TypeVar("_Document")
_BACKGROUND_PID_FILE: Final = (
    "background"  # This file holds the pid of a node that was started in the background without flags.
)


@dataclass(frozen=True, slots=True)
class RunningNode:
    """A running node, identified by its state folder, URL and pid."""

    state: Path
    url: str
    pid: str

    def client(self, timeout_s: float = 60.0) -> Client:
        return Client(self.url, key=api_key(self.state), timeout_s=timeout_s)


def settings(state: Path, flags: Sequence[str] = ()) -> config.Config:
    """The configuration that a node started now would have."""
    return config.load(["--state-dir", str(state), *flags])


def store(state: Path, models_dir: Path | None = None) -> ModelStore:
    """Return the model store in `models_dir` if given, otherwise the running node's, otherwise the configured one."""
    note_former_store(state)
    if models_dir is not None:
        return ModelStore(config.as_given(["--state-dir", str(state), "--models-dir", str(models_dir)]).store, state)
    with suppress(OSError):  # Older versions do not write this file.
        if holder_of(state):
            return ModelStore(Path(os.fsdecode((state / STORE_FILE).read_bytes())), state)
    return ModelStore(config.as_given(["--state-dir", str(state)]).store, state)


def url_of(http: Endpoint | None) -> str:
    """Return the URL at which a local client can reach a server bound to `http`."""
    http = http or Endpoint("", HTTP_PORT)
    return f"http://{http.reached_at([Endpoint('::1' if ':' in http.host else '127.0.0.1', 0)])}"


def own_url(state: Path) -> str:
    """Return the URL of the state folder's node, or the configured URL if it is not running."""
    return _node(state, holder_of(state) or "").url


def find(state: Path) -> RunningNode | None:
    """Return the state folder's running node, or None. If the node is starting or stopping, wait for it to finish."""
    give_up = time.monotonic() + START_S
    while (pid := holder_of(state)) is not None:
        node = _node(state, pid)
        if _answers(node):
            return node
        if time.monotonic() >= give_up:
            raise LocalError(f"this device's node (process {pid}) does not answer at {node.url}: `meshd stop` stops it")
        time.sleep(_POLL_S)
    return None


def status(state: Path) -> StatusDocument | None:
    """Return `/status` from the state folder's node, or None if it does not respond."""
    return _get(state, status_of)


def peers(state: Path) -> PeersDocument | None:
    """Return `/mesh/peers` from the state folder's node, or None if it does not respond."""
    return _get(state, peers_of)


def authority(state: Path) -> str | None:
    """Return the CA certificate of the state folder's node (see `authority_of`), or None if it does not respond."""
    return _get(state, authority_of)


def _get(state: Path, ask: Callable[[Client], _Document]) -> _Document | None:
    """Query the state folder's node once. Return None if it has not written its address yet or does not respond."""
    pid = holder_of(state)
    if pid is None or _address(state).split()[:1] != [pid]:
        return None
    with suppress(MeshdError), _node(state, pid).client(timeout_s=5.0) as client:
        return ask(client)
    return None


def start(state: Path, flags: Sequence[str] = ()) -> RunningNode:
    """Run `meshd start FLAGS` as a detached process, and return once the node responds."""
    settings(state, flags)  # Validate the settings here, so that a mistake is reported as a usage error.
    before = _address(state)
    child = _spawn(state, flags)
    limit = WorkLimit(START_S, partial(system.processor_s, child.pid), time.monotonic())
    # Testing the lock acquires it briefly, which could make the child fail to get it. Wait for the child's address file
    # first.
    while child.poll() is None and _address(state) == before:
        if limit.is_over(time.monotonic()):
            child.kill()
            child.wait()
            raise LocalError(f"the node did not start within {START_S:g} s: see {state / LOG_FILE}")
        time.sleep(_POLL_S)
    node = find(state)  # A concurrent command may have started the node instead.
    if node is None:
        child.wait()
        raise LocalError(f"the node did not start: {last_error(state)}")
    # If the disk is full, the node still runs, but is treated as if it had been started with flags.
    with suppress(OSError):
        (state / _BACKGROUND_PID_FILE).write_text("" if flags else node.pid, encoding="ascii")
    child.returncode = 0  # The child is meant to outlive this process, so suppress Popen's warning.
    if warning := logout_warning(platform.system(), os.environ):
        print(f"meshd: warning: {warning}", file=sys.stderr)
    return node


def is_plain(state: Path) -> bool:
    """Whether the folder's node was started in the background without flags, so that a service would run the same node."""
    with suppress(OSError, ValueError):
        return (state / _BACKGROUND_PID_FILE).read_text(encoding="ascii") == holder_of(state)
    return False


def logout_warning(system_name: str, environ: Mapping[str, str]) -> str:
    """Return a warning if the end of this SSH session may stop or disconnect the node, else ""."""
    risks = {"Darwin": "macOS may cut this node off from the network", "Windows": "Windows may end this node"}
    if system_name not in risks or not environ.get("SSH_CONNECTION"):
        return ""
    return (
        f"{risks[system_name]} when this SSH session ends; to keep the node "
        "running, run `meshd stop` and `meshd service install`"
    )


def stop(state: Path) -> bool:
    """Stop the state folder's node gracefully and wait for it to exit. Return False if no node is running."""
    # During an upgrade, signal the supervising process, which stops the node under test and then exits.
    watcher = trial.watcher_of(state)
    pid = watcher or holder_of(state)
    if pid is None:
        return False
    if watcher or not _asked_to_stop(state, pid):
        _signal(pid)
    give_up = time.monotonic() + STOP_S
    while pid in (holder_of(state), trial.watcher_of(state)):
        if time.monotonic() >= give_up:
            raise LocalError(f"the node has not exited after {STOP_S:g} s: kill process {pid} by hand to stop it")
        time.sleep(_POLL_S)
    return True


def last_error(state: Path) -> str:
    """Return the error in the last line of an exited node's log, or otherwise a message with the log's path."""
    with suppress(OSError), (state / LOG_FILE).open("rb") as log:
        log.seek(max(log.seek(0, os.SEEK_END) - 4096, 0))
        line = log.read().decode(errors="replace").strip().rpartition("\n")[2]
        if line.startswith("meshd: "):
            hint = f" (flags can also be set in {state / 'meshd.toml'})" if "--" in line else ""
            return line.removeprefix("meshd: ") + hint
    return f"see {state / LOG_FILE}"


def _spawn(state: Path, flags: Sequence[str]) -> subprocess.Popen[bytes]:
    path = state / LOG_FILE
    with naming_the_folder(state):
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        log = path.open("ab")
    command = module_command("meshd", "start", "--log-time", "--state-dir", state.absolute(), *flags)
    with log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **system.DETACHED)  # noqa: S603 - meshd builds this command itself.


def _address(state: Path) -> str:
    try:
        return (state / ADDRESS_FILE).read_text(encoding="utf-8")
    except (OSError, ValueError):
        return ""


def _node(state: Path, pid: str) -> RunningNode:
    """Return the state folder's node with its address.

    Older versions write no address file, so the configured address is used for them.
    """
    match _address(state).split():
        case [writer, _epoch, address] if writer == pid:
            return RunningNode(state, url_of(Endpoint.parse(address)), pid)
    return RunningNode(state, url_of(settings(state).http), pid)


def _answers(node: RunningNode) -> bool:
    """Return whether the node responds at its URL with the node id that is stored in its state folder."""
    try:
        with node.client(timeout_s=5.0) as client:
            answered = status_of(client).node_id
    except NoEntry:
        return False
    key = node_key.show(node.state)
    return key is not None and key.node_id == answered


def _asked_to_stop(state: Path, pid: str) -> bool:
    """Ask the node over HTTP to stop, and return whether it accepted.

    The result is False if the node predates the endpoint, does not respond, or rejects the API key.
    """
    with suppress(MeshdError):
        node = _node(state, pid)
        if _answers(node):
            with node.client(timeout_s=5.0) as client:
                client.post("/admin/stop")
            return True
    return False


def _signal(pid: str) -> None:
    """Send a stop signal to the process ``pid``, after checking that it really is meshd.

    A node in a container records a pid from its own namespace, and outside the container that pid may belong to another
    program.
    """
    try:
        ours = not Path("/proc/self").exists() or b"meshd" in Path(f"/proc/{int(pid)}/cmdline").read_bytes()
        if ours:
            system.ask_to_stop(int(pid))
    except (OSError, ValueError):
        ours = False
    if not ours:
        raise LocalError(f"the node (process {pid}) belongs to another user or a container: stop it there")
