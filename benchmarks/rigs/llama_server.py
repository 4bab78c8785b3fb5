"""``llama-server`` as a reference, from the folder ``LLAMA_BIN``."""

import os
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from meshd.cli.local_room import free_ports
from tests.rooms import until

FOLDER = os.environ.get("LLAMA_BIN")
_HOST = "127.0.0.1"


def server_folder():
    """Return the server's folder. Raises RuntimeError if none was named."""
    if not FOLDER:
        raise RuntimeError("LLAMA_BIN must name the folder of llama-server")
    return FOLDER


@contextmanager
def llama_server(file, *flags, through=()):
    """Gives its URL once it has loaded. ``through`` is put before its command."""
    (port,) = free_ports(_HOST, 1)
    command = [*through, Path(FOLDER) / "llama-server", "--host", _HOST, "--port", str(port), "--model", file, *flags]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield wait_for(f"http://{_HOST}:{port}", "/health")
        finally:
            process.kill()


def wait_for(url, path):
    """Return ``url`` once ``path`` answers with success."""

    def is_up():
        with suppress(httpx.TransportError):
            return client.get(url + path).is_success

    with httpx.Client(trust_env=False, verify=False) as client:
        until(is_up, f"{url} is ready", 600)
    return url
