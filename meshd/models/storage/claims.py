"""Claims: how the processes of several containers and machines tell each other what they use in one store. Blocking.

A PID means nothing outside its container. So a process keeps a locked, empty file beside what it uses, whose name says the
machine. On that machine the lock alone decides. A share may keep its locks to each machine (``nolock``, ``nobrl``, sshfs), so
another machine's claim also counts while it is recent. Errors: OSError, StateError.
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

RECENT_S: Final = 24 * 3600.0  # longer than a pull takes, and than clocks differ
TURN_S: Final = 20.0  # then another machine is taken to have died during its turn
_LOCK_WAIT_S: Final = 30.0
_CLAIM: Final = re.compile(r"\..+\.(?P<host>[0-9a-f]{8})-(?P<boot>[0-9a-f]{8})-[0-9a-f]{8}\.claim")


@contextlib.contextmanager
def claimed(path: Path) -> Iterator[None]:
    """Claim ``path``, which need not exist yet, inside this block."""
    machine = this_machine()
    claim = path.with_name(f".{path.name}.{machine.host}-{machine.boot}-{secrets.token_hex(4)}.claim")
    try:
        with FileLock(claim).held(_LOCK_WAIT_S):
            yield
    finally:
        with contextlib.suppress(OSError):  # the disk may be gone
            delete_own(path.parent, [claim])


def claims_on(path: Path) -> list[Path]:
    """The claims on ``path``, of living and of dead processes."""
    return [claim for claim in path.parent.glob(f".{path.name}.*.claim") if _CLAIM.fullmatch(claim.name)]


def is_in_use(path: Path, maker: int) -> bool:
    """Whether a living process claims ``path``. Earlier versions claim nothing: then the PID ``maker`` decides."""
    claims = claims_on(path)
    return any(map(is_live, claims)) if claims else system.is_running(maker)


def is_live(claim: Path) -> bool:
    """Whether the claim's process may still run."""
    if FileLock(claim).is_held():
        return True
    try:
        return _is_foreign(claim) and time.time() - claim.stat().st_mtime < RECENT_S
    except FileNotFoundError:
        return False


@contextlib.contextmanager
def turn_on(path: Path) -> Iterator[None]:
    """Lock ``path`` against other machines inside this block. The caller holds the lock against this machine's processes.

    Each claims it first and looks for the others then, so of two that come at once at least one steps back.
    """
    first_seen: dict[Path, float] = {}
    while True:
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(StoreFull):  # it must stay possible to free the disk
                stack.enter_context(claimed(path))
            rivals = list(filter(_is_foreign, claims_on(path)))
            if not rivals:
                delete_own(path.parent, [claim for claim in claims_on(path) if not is_live(claim)])
                yield
                return
        now = time.monotonic()
        first_seen = {rival: first_seen.get(rival, now) for rival in rivals}
        for rival in rivals:
            if now - first_seen[rival] >= TURN_S:
                rival.unlink(missing_ok=True)
        time.sleep(secrets.randbelow(100) / 1000)


def _is_foreign(claim: Path) -> bool:
    """Return whether a claim was made by another machine.

    A machine keeps its host id over a restart, and its containers share its boot id.
    """
    named = _CLAIM.fullmatch(claim.name)
    machine = this_machine()
    return named is not None and named["host"] != machine.host and named["boot"] != machine.boot
