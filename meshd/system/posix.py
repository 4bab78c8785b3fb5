"""`meshd.system` on Linux, Android and macOS. Failures raise OSError.

Only the standard library is imported at the top: `meshd.fleet` sends this module to devices.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import resource
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn

assert sys.platform != "win32"  # noqa: S101 - This makes mypy skip the module on Windows.

__all__ = [
    "DETACHED",
    "HANG_UP",
    "STOP_SIGNALS",
    "ask_to_stop",
    "descendants",
    "discard_pages",
    "execute",
    "extend_sparse",
    "flush",
    "flush_open",
    "is_admin",
    "is_private",
    "is_running",
    "is_suspended",
    "kill",
    "limit_memory",
    "link_folder",
    "lock",
    "lower_priority",
    "lower_session_priority",
    "open_file_limit",
    "open_movable",
    "open_uncached",
    "prepare_daemon",
    "processor_s",
    "replace",
    "restart",
    "resume",
    "socket_read",
    "socket_write",
    "suspend",
    "trim_heap",
    "try_lock",
    "worker_input",
    "worker_options",
    "worker_socket",
]

# This glibc mallopt(3) parameter limits the number of malloc arenas.
_M_ARENA_MAX: Final = -8
_OPEN_FILES: Final = 10_240  # The daemon raises its open-file limit to this value, which is OPEN_MAX on macOS.


# --- files ------------------------------------------------------------------------------------------------------------


def lock(descriptor: int, *, shared: bool = False) -> None:
    """Wait for an advisory lock. It is released when the descriptor is closed, however the process ends."""
    fcntl.flock(descriptor, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Take an advisory lock without waiting; False if it is taken."""
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def open_movable(path: str, flags: int) -> int:
    """Open a file so that it can be renamed or removed while it is open. Pass this as the ``opener`` of `open`."""
    return os.open(path, flags, 0o666)


def open_uncached(path: str, flags: int) -> int:
    """An ``opener`` for reads that bypass the page cache, where supported. See `meshd.system.disk`."""
    if sys.platform == "darwin":
        descriptor = os.open(path, flags)
        with contextlib.suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_NOCACHE, 1)
    else:
        try:
            descriptor = os.open(path, flags | os.O_DIRECT)
        except OSError:
            descriptor = os.open(path, flags)
    return descriptor


def extend_sparse(file: BinaryIO, size: int) -> None:
    """Extend a file to ``size`` bytes as a sparse file, without using disk space."""
    file.truncate(size)


def flush(path: Path) -> None:
    """fsync a file or folder.

    Flush a file before its rename and the folder after it, or a power cut can leave an empty file under the new name.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        flush_open(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL or not path.is_dir():  # Some network shares cannot fsync a folder.
            raise
    finally:
        os.close(descriptor)


def flush_open(descriptor: int) -> None:
    """Write an open file through to the disk."""
    os.fsync(descriptor)
    if sys.platform == "darwin":  # On macOS, fsync leaves the data in the drive's cache.
        with contextlib.suppress(OSError):  # Network shares do not support F_FULLFSYNC.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)


def replace(source: Path, target: Path) -> None:
    """Rename atomically over a file that another process may be reading."""
    source.replace(target)


def link_folder(link: Path, target: Path) -> None:
    """Make a symbolic link to a folder."""
    link.symlink_to(target)


def is_private(mode: int) -> bool:
    """Return whether the file mode ``mode`` denies all access to the group and to other users."""
    return not mode & 0o077


# --- other processes --------------------------------------------------------------------------------------------------

DETACHED: Final[Mapping[str, Any]] = {"start_new_session": True}
"""Popen options for a process that outlives this one and its terminal."""


def worker_options(sock: socket.socket, environment: Mapping[str, str]) -> Mapping[str, Any]:
    """Return the Popen options that pass ``sock``, one end of a socket pair, to a Python child process."""
    return {"pass_fds": (sock.fileno(),), "env": environment}


def worker_input(sock: socket.socket, pid: int) -> bytes:  # noqa: ARG001
    """Return the bytes that a child must read from stdin to obtain its socket. POSIX needs none."""
    return b""


def worker_socket(number: str) -> socket.socket:
    """In a child process, return the inherited socket with the file descriptor ``number``."""
    # A daemon with many connections passes a descriptor above 1023, which select() rejects. A duplicate gets a low one.
    # The original stays open and inheritable, because a sleeping worker executes itself again with the same arguments.
    return socket.socket(fileno=os.dup(int(number)))


def is_running(pid: int) -> bool:
    """Whether a process of any user has this id."""
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        return True
    return True


def processor_s(pid: int) -> float:
    """Return a process's CPU time in seconds, or 0 if it has exited or is inaccessible."""
    if sys.platform in ("linux", "android"):
        with contextlib.suppress(OSError):
            utime_and_stime = _stat_fields(pid)[11:13]
            return sum(map(int, utime_and_stime)) / os.sysconf("SC_CLK_TCK")
    else:
        import psutil  # noqa: PLC0415 - psutil is installed only on systems without /proc.

        with contextlib.suppress(psutil.Error):
            return float(sum(psutil.Process(pid).cpu_times()[:2]))
    return 0.0


def is_suspended(pid: int) -> bool:
    """Return whether a signal or a debugger has stopped a process."""
    if sys.platform in ("linux", "android"):
        with contextlib.suppress(OSError):
            return _stat_fields(pid)[:1] in ([b"T"], [b"t"])
    else:
        import psutil  # noqa: PLC0415 - psutil is installed only on systems without /proc.

        with contextlib.suppress(psutil.Error):
            return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    return False


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of a Linux process's `stat` file that follow its name."""
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process."""
    found: list[int] = []
    if sys.platform in ("linux", "android"):
        with contextlib.suppress(OSError):
            for task in Path(f"/proc/{pid}/task").iterdir():
                for child in map(int, (task / "children").read_bytes().split()):
                    found += [child, *descendants(child)]
    else:
        import psutil  # noqa: PLC0415 - psutil is installed only on systems without /proc.

        with contextlib.suppress(psutil.NoSuchProcess):
            found = [child.pid for child in psutil.Process(pid).children(recursive=True)]
    return found


def ask_to_stop(pid: int) -> None:
    """Request a graceful shutdown (SIGTERM). Like `kill`, `suspend` and `resume`, this ignores an exited process."""
    _signal(pid, signal.SIGTERM)


def kill(pid: int) -> None:
    """Kill a process immediately."""
    _signal(pid, signal.SIGKILL)


def suspend(pid: int) -> None:
    """Freeze a process."""
    _signal(pid, signal.SIGSTOP)


def resume(pid: int) -> None:
    """Resume a suspended process."""
    _signal(pid, signal.SIGCONT)


def _signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


# --- this process -----------------------------------------------------------------------------------------------------

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
HANG_UP: Final = signal.SIGHUP
"""The signal for a closed terminal."""


def is_admin() -> bool:
    """Return whether this process runs as root."""
    return os.geteuid() == 0


def prepare_daemon() -> None:
    """Set up a long-running process. Call it once, at the start."""
    import ctypes  # noqa: PLC0415 - mass-equip may run this file on a Python that lacks this module.

    # Use one malloc arena. glibc's per-thread arenas keep memory that `trim_heap` cannot release (measured: 5 MB after
    # hashing a model).
    with contextlib.suppress(AttributeError):
        ctypes.pythonapi.mallopt(_M_ARENA_MAX, 1)
    # The default of 1,024 descriptors, or 256 on macOS, is too low for a server.
    if open_file_limit() < _OPEN_FILES:
        hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        soft = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_file_limit() -> int:
    """Return how many files and sockets this process may have open."""
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def execute(command: Sequence[str]) -> NoReturn:
    """Replace this process by another program."""
    os.execv(command[0], list(command))  # noqa: S606


def restart(after_s: int) -> NoReturn:
    """Close every descriptor, wait, and run this process's command line again under the same pid."""
    os.execvp("sh", ["sh", "-c", f'sleep {after_s}; exec "$@"', "sh", sys.executable, *sys.orig_argv[1:]])  # noqa: S606, S607


def lower_priority(nice: int) -> None:
    """Lower the CPU priority of every thread (Linux sets it per thread)."""
    tasks = Path("/proc/self/task")
    threads = [int(task.name) for task in tasks.iterdir()] if tasks.is_dir() else [0]
    lowered = os.getpriority(os.PRIO_PROCESS, 0) + nice
    for thread in threads:
        with contextlib.suppress(OSError):  # The thread may have exited.
            os.setpriority(os.PRIO_PROCESS, thread, lowered)


def lower_session_priority(nice: int) -> None:
    """Lower this process's priority relative to programs in other sessions.

    Linux first divides CPU time among sessions (autogroups), regardless of the nice values within them. The process
    therefore starts its own session and sets that session's nice value.
    """
    group = Path("/proc/self/autogroup")
    if not group.exists():
        return
    if os.getsid(0) != os.getpid():
        os.setsid()
    for _ in range(10):  # Retry, because the kernel allows only ten such changes per second across all users.
        with contextlib.suppress(BlockingIOError):
            group.write_bytes(b"%d" % nice)
            return
        time.sleep(0.1)
    group.write_bytes(b"%d" % nice)


def trim_heap() -> None:
    """Return freed memory to the system. glibc keeps it otherwise: 60-90 MB after an engine has loaded (measured)."""
    import ctypes  # noqa: PLC0415 - mass-equip may run this file on a Python that lacks this module.

    with contextlib.suppress(AttributeError):  # Only glibc has or needs this call.
        ctypes.pythonapi.malloc_trim(0)


def discard_pages(address: int, size: int) -> None:
    """Release the whole pages in an address range to the OS. The range stays mapped, but its contents are lost."""
    import ctypes  # noqa: PLC0415 - mass-equip may run this file on a Python that lacks this module.
    import mmap  # noqa: PLC0415 - mass-equip may run this file on a Python that lacks this module.

    start = address + -address % mmap.PAGESIZE
    length = (address + size - start) // mmap.PAGESIZE * mmap.PAGESIZE
    if length > 0:
        ctypes.pythonapi.madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), mmap.MADV_DONTNEED)


def limit_memory(size: int) -> None:
    """Limit this process to allocating ``size`` more bytes of address space. This has no effect on macOS."""
    with contextlib.suppress(OSError, ValueError):
        # Add the current size to the limit, because Android's allocator reserves gigabytes of address space at startup.
        limit = size + int(Path("/proc/self/statm").read_bytes().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


# --- sockets ----------------------------------------------------------------------------------------------------------

# These functions read and write a non-blocking socket by descriptor. They are plain aliases, to avoid the overhead of
# an extra call for every token.
socket_read: Final = os.read
socket_write: Final = os.write
