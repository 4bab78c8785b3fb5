"""Installs the UPnP library (the pip extra ``remote``) when a node first needs it."""

from __future__ import annotations

import importlib
import math
import sys
import threading
from importlib import metadata
from pathlib import Path
from typing import Final

import trio

from meshd.errors import Conflict
from meshd.install import bootstrap

# A failed installation is retried after this long, unless the user asks sooner.
RETRY_S: Final = 600.0
# A caller waits this long for pip, which then continues in the background.
_WAIT_S: Final = 45.0
_IN_PROGRESS: Final = "the UPnP library is still being installed; run `meshd remote on` again in a minute"


class LibraryInstaller:
    """Runs pip in the node's virtual environment, one process at a time.

    If the installation is read-only, as under the system service, that environment is the node's overlay
    (`meshd.install.overlay.for_node`).
    """

    def __init__(self, *, may_install: bool) -> None:
        self._may_install = may_install
        self._running = threading.Lock()
        self._retry_at = -math.inf
        self._failure = ""

    async def install(self, *, retry_now: bool) -> str:
        """Install the library, and return why that failed, or "". Raises Conflict while pip is still running."""
        if not self._may_install:
            return "the setting `offline` or `install_engine` forbids downloading it"
        if sys.prefix == sys.base_prefix:
            return "meshd installs packages only into a virtual environment"
        if not self._running.locked() and (retry_now or trio.current_time() >= self._retry_at):
            self._retry_at = trio.current_time() + RETRY_S
            with trio.move_on_after(_WAIT_S):
                await trio.to_thread.run_sync(self._run_pip, abandon_on_cancel=True)
        if self._running.locked():
            raise Conflict(_IN_PROGRESS)
        return self._failure

    def _run_pip(self) -> None:
        python = Path(sys.executable)
        with self._running:
            from meshd.install.engines import requirements  # noqa: PLC0415 - Few nodes need the engine installers.

            words = [*bootstrap.PIP_INSTALL, "--retries", "1"]
            try:
                bootstrap.ensure_pip(python)
                bootstrap.pip(python, "pip failed", [*words, *requirements("remote")], progress=False)
            except (bootstrap.InstallFailed, OSError, metadata.PackageNotFoundError) as error:
                self._failure = str(error)
            else:
                self._failure = ""
                importlib.invalidate_caches()
