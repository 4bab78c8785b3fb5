"""Saves changed route statistics every minute and at shutdown, and loads them at start-up, marked as stale."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Final

import trio

from meshd.chain.routing.planner import Planner
from meshd.system.state_folder import write_whole

# Route statistics are saved in this file in the node's state folder.
FILE: Final = "routes.json"
SAVE_INTERVAL_S: Final = 60.0
# A statistics file that is larger than this is ignored.
MAX_BYTES: Final = 1 << 20


async def remember_routes(planner: Planner, state: Path) -> None:
    """Persist statistics until cancelled. A damaged or missing file counts as empty; write errors are ignored."""
    path = state / FILE
    with contextlib.suppress(OSError, ValueError):
        if path.stat().st_size <= MAX_BYTES:
            planner.load(json.loads(path.read_bytes()), trio.current_time())
    saved = _measurements(planner)
    try:
        while True:
            await trio.sleep(SAVE_INTERVAL_S)
            measured = _measurements(planner)
            if measured.items() <= saved.items():
                continue
            saved = measured
            # Save in a thread, because a busy SD card can block for seconds, and peers would then suspect this node.
            await trio.to_thread.run_sync(_save, path, _text(planner))
    finally:
        _save(path, _text(planner))


def _measurements(planner: Planner) -> dict[str, object]:
    """Return each route's statistics without their age, which grows even on an idle node."""
    return {route: {**entry, "age_s": None} for route, entry in planner.dump(trio.current_time()).items()}


def _text(planner: Planner) -> bytes:
    return json.dumps(planner.dump(trio.current_time())).encode()


def _save(path: Path, text: bytes) -> None:
    with contextlib.suppress(OSError):
        write_whole(path, text)
