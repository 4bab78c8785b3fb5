"""The agent's dispatcher: answers the requests on stdin until it ends.

A request is a JSON line ``{"do": NAME, "size": N, ...}`` followed by N bytes of payload (wheels, or pip). A response is a line
of JSON prefixed with ``meshd-answer:``, to distinguish it from login shell output. A failure becomes ``{"trouble": message}``.
"""

from __future__ import annotations

import io
import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

from meshd.fleet.device import environments, facts, library, logs, outbox, pip, places, preparing, room, service
from meshd.install import bootstrap, removal
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import must, privilege, read, run, run_script

RESPONSE_PREFIX = "meshd-answer:"
Request = dict[str, Any]


class _Payload(io.RawIOBase):
    """The next ``size`` bytes of a stream."""

    def __init__(self, stream: BinaryIO, size: int) -> None:
        self._stream, self._left = stream, size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._stream.read(min(len(buffer), self._left))
        buffer[: len(data)] = data
        self._left -= len(data)
        return len(data)


def main() -> None:
    """Handle the requests on stdin."""
    stdin = sys.stdin.buffer
    while line := stdin.readline():
        request = json.loads(line)
        payload = io.BufferedReader(_Payload(stdin, request["size"]))
        try:
            answer = answers(request, payload)
        except InstallFailed as failed:
            answer = {"trouble": str(failed)}
        except OSError as error:
            answer = {"trouble": f"{request['do']}: {error}"[:500]}
        while payload.read(1 << 18):  # Discard any payload that the handler did not read.
            pass
        sys.stdout.write(f"\n{RESPONSE_PREFIX}{json.dumps(answer)}\n")
        sys.stdout.flush()


def answers(request: Request, payload: BinaryIO) -> dict[str, Any]:
    """Handle one request and return the response. Raises InstallFailed, OSError."""
    if request["do"] == "build":
        return environments.build(request, payload)
    if request["do"] == "library":
        return library.receive(request, payload)
    if request["do"] == "set_pip":
        pip.receive(payload.read())
        return {}
    return _HANDLERS[request["do"]](request)


def _facts(request: Request) -> dict[str, Any]:
    return {"facts": facts.facts(), "preparations": preparing.check(request["preparations"])}


def _prepare(request: Request) -> dict[str, Any]:
    preparing.do(request["preparation"])
    return {}


def _switch(request: Request) -> dict[str, Any]:
    places.write_whole(places.untold(), "")
    return {"before": environments.switch(request["stamp"])}


def _link(_request: Request) -> dict[str, Any]:
    """Put meshd on the PATH. A login shell may find it even where ssh's PATH lacks its folder."""
    sudo = ["sudo", "-n"] if privilege() == "sudo" else []
    advice = bootstrap.expose(places.meshd(), for_all=privilege() != "user", sudo=sudo)
    link = next(map(str, facts.links()), "")
    found = run([os.environ.get("SHELL", "sh"), "-l", "-c", "command -v meshd"], timeout_s=10).text
    return {"link": link, "warning": "" if link and link in found else advice}


def _set_key(request: Request) -> dict[str, Any]:
    # Mark the daemon as needing a restart, except during a key rotation (``name`` is true). A rotation waits for the
    # running daemon to reload the key instead.
    if not request["name"]:
        places.write_whole(places.untold(), "")
    head = "# The mesh key: whoever has this file is a member of the room. The first key sends, all are accepted.\n"
    places.write_whole(places.state() / "mesh.key", head + "".join(f"{line}\n" for line in request["lines"]))
    return {"mesh_ids": request.get("mesh_ids") or _mesh_ids()} if request["name"] else {}


def _get_key(_request: Request) -> dict[str, Any]:
    return {"lines": facts.key_lines(places.read_edited(places.state() / "mesh.key"))}


def _new_key(_request: Request) -> dict[str, Any]:
    """Generate a mesh key with this device's meshd, without keeping it here."""
    with tempfile.TemporaryDirectory(dir=places.home()) as folder:
        path = Path(folder) / "mesh.key"
        must([places.meshd(), "key", "new", "--mesh-key", path], "meshd key new")
        return {"lines": facts.key_lines(read(path))}


def _api_key(request: Request) -> dict[str, Any]:
    if facts.key_hash(places.read_edited(places.state() / "mesh.key")) != request["ring_hash"]:
        raise InstallFailed(
            "it does not have the fleet's mesh key (the shared secret); run mass-equip on this device again to "
            "install it"
        )
    return {"key": must([places.meshd(), "key", "show", "--api"], "meshd key show").split()[-1]}


def _set_read_key(request: Request) -> dict[str, Any]:
    places.write_whole(places.state() / "read.key", f"{request['key']}\n")
    return {}


def _mesh_ids() -> list[str]:
    """Return the public ids of this device's keys, as the daemon reports them once loaded."""
    shown = must([places.meshd(), "key", "show", "--json"], "meshd key show")
    return [key["mesh_id"] for key in json.loads(shown)["keys"]]


def _check_config(request: Request) -> dict[str, Any]:
    """Raise InstallFailed unless this device's meshd accepts the settings."""
    trial = places.state() / "meshd.toml.new"
    places.write_whole(trial, request["text"])
    check = "import sys; from meshd.config import load; load(['--config', sys.argv[1]])"
    judged = run([places.meshd().with_name("python"), "-P", "-c", check, trial])
    trial.unlink()
    if judged.code:
        cause = judged.last_line.rpartition("UsageError: ")[2].removeprefix(f"{trial}: ")
        raise InstallFailed(f"meshd does not accept the settings: {cause}")
    return {}


def _set_config(request: Request) -> dict[str, Any]:
    _check_config(request)
    places.write_whole(places.untold(), "")
    places.write_whole(places.state() / "meshd.toml", request["text"])
    return {}


def _set_blocked(request: Request) -> dict[str, Any]:
    places.write_whole(places.state() / "blocked", request["text"])
    return {}


def _elect(request: Request) -> dict[str, Any]:
    """Run `meshd elect` to find the best layer range for this device in the running room.

    The caller saves the result as the node's most recent range, so that the node starts with those layers.
    """
    options = ["--capacity-mb", str(request["capacity_mb"])] if request["capacity_mb"] is not None else []
    asked = run([places.meshd(), "elect", "--seed", request["seed"], "--json", *options])
    result = next((line for line in asked.text.splitlines() if line.startswith("{")), None)
    if result is None:
        raise InstallFailed(asked.last_line)
    layers = json.loads(result)["layers"]  # The value is None if the device is too small to hold layers.
    return {"layers": layers, "reason": "" if layers else asked.last_line}


def _set_range(request: Request) -> dict[str, Any]:
    text = json.dumps({"digest": request["digest"], "layers": request["layers"]})
    places.write_whole(places.state() / "range.json", text)
    return {}


def _identity(request: Request) -> dict[str, Any]:
    """Return this device's node id. With ``renew``, stop the daemon and generate a new identity first."""
    if request["renew"]:
        service.stop()
        return {"node_id": must([places.meshd(), "identity", "new"], "meshd identity new").split()[-1]}
    shown = run([places.meshd(), "identity", "show"])
    return {"node_id": shown.text.split()[-1] if shown.code == 0 else ""}


def _install_service(_request: Request) -> dict[str, Any]:
    places.write_whole(places.untold(), "")
    service.chosen().register()
    return {"service": service.kind()}


def _drain(request: Request) -> dict[str, Any]:
    """Drain the node and report any work still running, for the caller to decide on."""
    timeout_s = float(request["patience_s"])
    words = ["drain", "--url", room.url(), "--timeout", str(timeout_s)]
    done = run([places.meshd(), *words], timeout_s=timeout_s + 30)
    return {"left": "" if done.code == 0 else done.last_line}


def _restart(request: Request) -> dict[str, Any]:
    before = service.running()
    service.stop(hung=request.get("hung", False))
    service.start()
    places.untold().unlink(missing_ok=True)
    return {"before": before}


def _tidy(_request: Request) -> dict[str, Any]:
    environments.tidy()
    return {"disk_free_mb": facts.disk_free_mb()}


def _logs(request: Request) -> dict[str, Any]:
    lines, cursor = logs.tail(request["count"], request["cursor"])
    return {"lines": lines, "cursor": cursor}


def _run(request: Request) -> dict[str, Any]:
    # Add meshd to the PATH explicitly, because a non-interactive SSH session reads no shell profile.
    path = f"{os.environ.get('PATH', os.defpath)}:{places.meshd().parent}"
    done = run_script(request["script"], path, request["wait_s"])
    return {"output": done.text, "exit_status": done.code}


def _remove(request: Request) -> dict[str, Any]:
    """Remove everything that mass-equip installed. With ``purge``, also delete the node's identity and models."""
    service.stop()
    service.uninstall()
    for name in ("mesh.key", "read.key", "meshd.toml"):  # Delete the keys first, in case a later step fails.
        (places.state() / name).unlink(missing_ok=True)
    if places.meshd().exists():
        # Clear the KV cache on disk, because it contains users' conversations.
        run([places.meshd(), "cache", "--clear", "--state-dir", places.state()])
    removal.remove()
    undone = preparing.undo_all()
    places.remove_home()
    if request["purge"]:
        shutil.rmtree(places.state(), ignore_errors=True)
    return {"undone": undone}


_HANDLERS: dict[str, Callable[[Request], dict[str, Any]]] = {
    "facts": _facts,
    "prepare": _prepare,
    "compile": outbox.compile_llama,
    "bundle": outbox.bundle,
    "take": outbox.take,
    "verify": lambda _request: {"damage": environments.damage()},
    "tidy": _tidy,
    "link": _link,
    "api_key": _api_key,
    "set_read_key": _set_read_key,
    "switch": _switch,
    "set_key": _set_key,
    "get_key": _get_key,
    "new_key": _new_key,
    "check_config": _check_config,
    "set_config": _set_config,
    "set_blocked": _set_blocked,
    "elect": _elect,
    "set_range": _set_range,
    "identity": _identity,
    "install_service": _install_service,
    "drain": _drain,
    "restart": _restart,
    "logs": _logs,
    "run": _run,
    "read_node": lambda request: room.read_node(patient=request.get("patient", False)),
    "remove": _remove,
}
