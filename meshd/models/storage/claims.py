"""Claim files, which mark what a process is using in a store shared between containers or machines.

A PID is meaningless outside its container. A process therefore holds a lock on an empty file next to what it uses, and
the file's name identifies the machine. On the same machine, the lock alone shows whether the claim is live. Network
file systems may not propagate locks (``nolock``, ``nobrl``, sshfs), so another machine's claim also counts while it is
recent. All calls block, and may raise OSError or StateError.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import StoreFull
from meshd.models.files import FileLock
from meshd.system.deletion import delete_own
from meshd.system.machine import this_machine

# An in-use marker (claim file) from another machine expires after this long, which exceeds a pull's duration and any
# clock skew.
FOREIGN_CLAIM_TTL_S: Final = 24 * 3600.0
STALE_LOCK_S: Final = 20.0  # Another machine that holds a lock for this long is assumed to have crashed.
_LOCK_WAIT_S: Final = 30.0
# This matches a claim file's name, and captures the host id and boot id of the machine that created it.
_CLAIM: Final = re.compile(r"\..+\.(?P<host>[0-9a-f]{8})-(?P<boot>[0-9a-f]{8})-[0-9a-f]{8}\.claim")


@contextlib.contextmanager
def claimed(path: Path) -> Iterator[None]:
    """Mark ``path``, which need not exist yet, as in use by this process while the block runs."""
    machine = this_machine()
    claim = path.with_name(f".{path.name}.{machine.host}-{machine.boot}-{secrets.token_hex(4)}.claim")
    try:
        with FileLock(claim).held(_LOCK_WAIT_S):
            yield
    finally:
        with contextlib.suppress(OSError):  # The disk may have been removed.
            delete_own(path.parent, [claim])


def claims_on(path: Path) -> list[Path]:
    """Return all marker files (claims) that flag ``path`` as in use, including stale ones."""
    return [claim for claim in path.parent.glob(f".{path.name}.*.claim") if _CLAIM.fullmatch(claim.name)]


def is_in_use(path: Path, maker: int) -> bool:
    """Return whether a running process has marked ``path`` as in use.

    Earlier versions write no claim files. If there are none, this checks whether the process with the PID ``maker`` is
    running.
    """
    claims = claims_on(path)
    return any(map(is_live, claims)) if claims else system.is_running(maker)


def is_live(claim: Path) -> bool:
    """Return whether the process that created this in-use marker (claim file) may still be running."""
    if FileLock(claim).is_held():
        return True
    try:
        return _is_foreign(claim) and time.time() - claim.stat().st_mtime < FOREIGN_CLAIM_TTL_S
    except FileNotFoundError:
        return False


@contextlib.contextmanager
def cross_machine_lock(path: Path) -> Iterator[None]:
    """Lock ``path`` against other machines inside this block. The caller must already hold the local lock.

    Each machine creates a marker file (claim) before it looks for other machines' markers, so if two try at once, at
    least one sees the other and backs off.
    """
    first_seen: dict[Path, float] = {}
    while True:
        with contextlib.ExitStack() as stack:
            # If the disk is too full for the marker file, the caller proceeds without one, so that models can still be
            # deleted.
            with contextlib.suppress(StoreFull):
                stack.enter_context(claimed(path))
            rivals = list(filter(_is_foreign, claims_on(path)))
            if not rivals:
                delete_own(path.parent, [claim for claim in claims_on(path) if not is_live(claim)])
                yield
                return
        now = time.monotonic()
        first_seen = {rival: first_seen.get(rival, now) for rival in rivals}
        for rival in rivals:
            if now - first_seen[rival] >= STALE_LOCK_S:
                rival.unlink(missing_ok=True)
        time.sleep(secrets.randbelow(100) / 1000)


def _is_foreign(claim: Path) -> bool:
    """Return whether an in-use marker (claim file) was created by another machine.

    Both ids in its name must differ from this machine's, because a reboot changes the boot id, and a container may have
    its own host id.
    """
    named = _CLAIM.fullmatch(claim.name)
    machine = this_machine()
    return named is not None and named["host"] != machine.host and named["boot"] != machine.boot
