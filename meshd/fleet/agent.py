"""The remote agent: `meshd.fleet.device` with its part of `meshd.install`, sent as source text when a connection begins.

Wire format: a line with the program's length, the program, then for each request a JSON line and its payload. The remote command
is always the same: find a recent enough Python and run the program from stdin.
"""

from __future__ import annotations

import functools
import json
import shlex
from typing import Any, Final

from meshd.fleet.device.main import RESPONSE_PREFIX
from meshd.install import bundle

MAX_RESPONSE_BYTES: Final = 32 << 20

# The source of these modules is sent to each device as the agent program. They are listed in dependency order.
_SHARED: Final = (
    "user_text errors system.full_disk"
    " system.state_folder inference.llama_engine.location install.bootstrap install.shell"
    " install.prerequisites install.archives install.source_build install.removal install.bundle"
)
_SERVICES: Final = "watchdog keepalive boot_files service script systemd"
_DEVICE: Final = "places service logs pip unpack outbox library environments facts preparing room main"
MODULES: Final = (
    *_SHARED.split(),
    *(f"install.services.{name}" for name in _SERVICES.split()),
    *(f"fleet.device.{name}" for name in _DEVICE.split()),
)
_PYTHONS: Final = ("python3", "python3.15", "python3.14", "python3.13", "python3.12", "python3.11")
# This Python one-liner reads the agent's length-prefixed source code from stdin and runs it.
_READ: Final = "import sys; stdin = sys.stdin.buffer; exec(stdin.read(int(stdin.readline())))"
_NEW_ENOUGH: Final = "import sys; sys.exit(sys.version_info < (3, 11))"


def remote_command(python: str | None = None) -> str:
    """Return the command for ssh. ``python`` names the remote interpreter (default: the first that is 3.11 or newer)."""
    where = f"at {python}" if python else "here"
    none = RESPONSE_PREFIX + json.dumps(
        {"trouble": f"no Python 3.11 or newer {where}; install one, or name it with --python"}
    )
    script = (
        f"for python in {' '.join([shlex.quote(python)] if python else _PYTHONS)}; do "
        f'if "$python" -c {shlex.quote(_NEW_ENOUGH)} 2>/dev/null; then exec "$python" -P -c {shlex.quote(_READ)}; fi; done; '
        f"echo {shlex.quote(none)}"
    )
    return f"exec sh -c {shlex.quote(script)}"  # Wrapping the script in sh makes it work under any login shell.


@functools.cache
def program() -> bytes:
    """Return the agent's source code, prefixed with its length, to be sent to the remote Python's stdin."""
    source = bundle.program(MODULES, 'sys.modules["meshd.fleet.device.main"].main()').encode()
    return b"%d\n" % len(source) + source


def message(request: dict[str, Any], size: int = 0) -> bytes:
    """Encode a request as a JSON line that announces a payload of ``size`` bytes."""
    return json.dumps({**request, "size": size}).encode() + b"\n"


def answer_in(output: str) -> dict[str, Any] | None:
    """Extract the agent's JSON response from output that may include login shell messages, or return None."""
    for line in reversed(output.splitlines()):
        if line.startswith(RESPONSE_PREFIX):
            document = json.loads(line.removeprefix(RESPONSE_PREFIX))
            return document if isinstance(document, dict) else None
    return None
