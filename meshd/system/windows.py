"""`meshd.system` on Windows. `posix` documents the names; the docstrings here give the differences."""

from __future__ import annotations

import _winapi
import contextlib
import ctypes
import errno
import msvcrt
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from ctypes import wintypes
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn

import psutil

assert sys.platform == "win32"  # noqa: S101 - This makes mypy skip the module on other systems.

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

_kernel32: Final = ctypes.WinDLL("kernel32", use_last_error=True)
for _function in (_kernel32.CreateEventW, _kernel32.OpenEventW, _kernel32.CreateJobObjectW, _kernel32.CreateFileW):
    _function.restype = ctypes.c_ssize_t  # These functions return a HANDLE.


def _checked(result: int) -> int:
    """Raise the last error if ``result`` is FALSE, NULL or INVALID_HANDLE_VALUE."""
    if result in (0, -1):
        raise ctypes.WinError(ctypes.get_last_error())
    return result


# --- files ------------------------------------------------------------------------------------------------------------

_LOCKFILE_FAIL_IMMEDIATELY: Final = 1
_LOCKFILE_EXCLUSIVE_LOCK: Final = 2
_FILE_SHARE_ALL: Final = 7  # This combines read, write and delete sharing.
_FSCTL_SET_SPARSE: Final = 0x900C4
_NO_BUFFERING: Final = 0x2000_0000
_CREATE_NEW: Final = 1
# File locks cover the byte at this offset, far beyond the end of any file, so the contents stay accessible.
_LOCKED_BYTE: Final = 1 << 62
# These are the delays between retries of a rename that fails because a file is in use.
_REPLACE_WAITS_S: Final = (0.01, 0.03, 0.1, 0.3, 0.6)


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_size_t * 2), ("offset", ctypes.c_uint64), ("event", wintypes.HANDLE))


def lock(descriptor: int, *, shared: bool = False) -> None:
    """Wait for a lock on a file.

    Locks are mandatory, so this locks a byte far beyond the end: the contents stay readable and writable.
    """
    _lock(descriptor, 0 if shared else _LOCKFILE_EXCLUSIVE_LOCK)


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Take a lock without waiting; False if it is taken.

    A taken lock is ERROR_LOCK_VIOLATION, which Python raises as PermissionError.
    """
    try:
        _lock(descriptor, (0 if shared else _LOCKFILE_EXCLUSIVE_LOCK) | _LOCKFILE_FAIL_IMMEDIATELY)
    except PermissionError:
        return False
    return True


def _lock(descriptor: int, flags: int) -> None:
    handle = wintypes.HANDLE(msvcrt.get_osfhandle(descriptor))
    _checked(_kernel32.LockFileEx(handle, flags, 0, 1, 0, ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))))


def open_movable(path: str, flags: int) -> int:
    """Open a file so that it can be renamed or removed while it is open.

    Adds FILE_SHARE_DELETE, for the modes ``r`` and ``x``. A file that is mapped still cannot be removed.
    """
    access = _winapi.GENERIC_READ | (_winapi.GENERIC_WRITE if flags & (os.O_WRONLY | os.O_RDWR) else 0)
    creation = _CREATE_NEW if flags & os.O_EXCL else _winapi.OPEN_EXISTING
    handle = _kernel32.CreateFileW(os.fspath(path), wintypes.DWORD(access), _FILE_SHARE_ALL, None, creation, 0, None)
    return msvcrt.open_osfhandle(_checked(handle), os.O_NOINHERIT)


def open_uncached(path: str, flags: int) -> int:  # noqa: ARG001
    """Open a file for reads that bypass the system's cache. Only for the mode ``r``."""
    access = wintypes.DWORD(_winapi.GENERIC_READ)
    handle = _kernel32.CreateFileW(
        os.fspath(path), access, _FILE_SHARE_ALL, None, _winapi.OPEN_EXISTING, _NO_BUFFERING, None
    )
    return msvcrt.open_osfhandle(_checked(handle), os.O_NOINHERIT)


def extend_sparse(file: BinaryIO, size: int) -> None:
    """Extend a file to ``size`` bytes as a sparse file.

    ``truncate`` would write zeros, and so would NTFS unless the file is flagged as sparse. FAT has no sparse files and
    rejects the flag.
    """
    if file.seek(0, os.SEEK_END) < size:
        handle = wintypes.HANDLE(msvcrt.get_osfhandle(file.fileno()))
        _kernel32.DeviceIoControl(handle, _FSCTL_SET_SPARSE, None, 0, None, 0, ctypes.byref(wintypes.DWORD()), None)
        file.seek(size - 1)
        file.write(b"\0")


def flush(path: Path) -> None:
    """Flush a file to the disk. Do nothing for a folder.

    Windows can only flush a file that is open for writing. A folder cannot be opened, but needs no flush, because NTFS
    journals renames.
    """
    if not path.is_dir():
        with path.open("r+b") as file:
            os.fsync(file.fileno())


def flush_open(descriptor: int) -> None:
    """Write an open file through to the disk. It must be open for writing."""
    os.fsync(descriptor)


def replace(source: Path, target: Path) -> None:
    """Rename ``source`` over ``target``.

    Retries for a second: the rename fails while a reader or a virus scanner has either file open.
    """
    for wait_s in _REPLACE_WAITS_S:
        with contextlib.suppress(PermissionError):
            source.replace(target)
            return
        time.sleep(wait_s)
    source.replace(target)


def link_folder(link: Path, target: Path) -> None:
    """Link to a folder by a junction, because a symbolic link needs an administrator."""
    target.mkdir(parents=True, exist_ok=True)
    _winapi.CreateJunction(str(target), str(link))


def is_private(mode: int) -> bool:  # noqa: ARG001
    """Count every file as private, since its mode means nothing here.

    Files inherit the access list of their folder, which is private in a user's profile.
    """
    return True


# --- other processes --------------------------------------------------------------------------------------------------

_EVENT_MODIFY_STATE: Final = 2

# Use a hidden console, because with DETACHED_PROCESS each worker would open a window.
DETACHED: Final[Mapping[str, Any]] = {
    "creationflags": subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
}


def worker_options(sock: socket.socket, environment: Mapping[str, str]) -> Mapping[str, Any]:
    """Return the Popen options for a Python child process that will receive ``sock``.

    Like `multiprocessing`, this bypasses a virtual environment's launcher, because `worker_input` needs the pid of the
    real interpreter.
    """
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)  # On Windows, a socketpair is a TCP connection.
    python = getattr(sys, "_base_executable", sys.executable)
    launcher = {} if python == sys.executable else {"__PYVENV_LAUNCHER__": sys.executable}
    return {"executable": python, "env": {**environment, **launcher}}


def worker_input(sock: socket.socket, pid: int) -> bytes:
    """Return what a child needs on its stdin to get ``sock``.

    A socket is not reliably inherited, so it is duplicated for the child (WSADuplicateSocket).
    """
    return sock.share(pid)


def worker_socket(number: str) -> socket.socket:  # noqa: ARG001
    """In a child process, rebuild the parent's shared socket from the data that `worker_input` put on stdin."""
    return socket.fromshare(sys.stdin.buffer.read())


def is_running(pid: int) -> bool:
    """Whether a process has this id. ``os.kill(pid, 0)`` would send Ctrl-C."""
    return pid < 1 << 31 and psutil.pid_exists(pid)


def processor_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, in seconds.

    Descendants count because a virtual environment's ``python.exe`` is only a launcher for the real interpreter.
    """
    used_s = 0.0
    for each in (pid, *descendants(pid)):
        with contextlib.suppress(psutil.Error):
            used_s += sum(psutil.Process(each).cpu_times()[:2])
    return used_s


def is_suspended(pid: int) -> bool:
    """Return whether a process or one of its descendants is suspended."""
    for each in (pid, *descendants(pid)):
        with contextlib.suppress(psutil.Error):
            if psutil.Process(each).status() == psutil.STATUS_STOPPED:
                return True
    return False


def descendants(pid: int) -> list[int]:
    """Return the pids of all descendants of a process, parents before their children."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def ask_to_stop(pid: int) -> None:
    """Request a graceful shutdown by setting the event that `prepare_daemon` created.

    ``pid`` may be the daemon's launcher. A process without such an event is killed, as an unhandled SIGTERM would do.
    """
    for member in (pid, *descendants(pid)):
        with contextlib.suppress(FileNotFoundError):
            event = _checked(_kernel32.OpenEventW(_EVENT_MODIFY_STATE, False, _stop_event(member)))
            _kernel32.SetEvent(wintypes.HANDLE(event))
            _winapi.CloseHandle(event)
            return
    kill(pid)


def _stop_event(pid: int) -> str:
    # The name is global, because a task that starts at boot runs in another logon session.
    return f"Global\\meshd-stop-{pid}"


def kill(pid: int) -> None:
    """Kill a process immediately with TerminateProcess."""
    _apply(psutil.Process.kill, pid)


def suspend(pid: int) -> None:
    """Freeze a process. Suspensions are counted: each needs its `resume`."""
    _apply(psutil.Process.suspend, pid)


def resume(pid: int) -> None:
    """Resume a suspended process. A running process is unaffected."""
    _apply(psutil.Process.resume, pid)


def _apply(action: Callable[[psutil.Process], None], pid: int) -> None:
    try:
        with contextlib.suppress(psutil.NoSuchProcess):
            action(psutil.Process(pid))
    except psutil.AccessDenied as error:
        raise PermissionError(errno.EPERM, f"process {pid} belongs to another user") from error


# --- this process -----------------------------------------------------------------------------------------------------

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
HANG_UP: Final = signal.SIGBREAK

_JOB_OBJECT_EXTENDED_LIMIT_INFORMATION: Final = 9
_JOB_OBJECT_LIMIT_PROCESS_MEMORY: Final = 0x100


class _JobLimits(ctypes.Structure):
    """Windows' JOBOBJECT_EXTENDED_LIMIT_INFORMATION structure, with adjacent unused fields merged into arrays."""

    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", wintypes.DWORD),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", wintypes.DWORD),
        ("affinity", ctypes.c_size_t),
        ("classes", wintypes.DWORD * 2),
        ("io", ctypes.c_uint64 * 6),
        ("process_memory", ctypes.c_size_t),
        ("other_memory", ctypes.c_size_t * 3),
    )


def is_admin() -> bool:
    """Whether this process runs elevated, as an administrator."""
    return bool(ctypes.windll.shell32.IsUserAnAdmin())


def open_file_limit() -> int:
    """Return how many handles, which include sockets, a process may have open."""
    return 1 << 24


def prepare_daemon() -> None:
    """Let other processes ask this one to stop.

    No process can send SIGTERM to another, so a thread raises it whenever a named event is set.
    """
    event = _checked(_kernel32.CreateEventW(None, False, False, _stop_event(os.getpid())))

    def relay() -> None:
        while True:
            _winapi.WaitForSingleObject(event, _winapi.INFINITE)
            signal.raise_signal(signal.SIGTERM)

    threading.Thread(target=relay, name="stop-event", daemon=True).start()


def execute(command: Sequence[str]) -> NoReturn:
    """Run another program, wait for it and exit with its status, because Windows has no exec."""
    signal.signal(signal.SIGINT, lambda *_: None)  # The child receives Ctrl-C directly.
    sys.exit(subprocess.call(command))  # noqa: S603


def restart(after_s: int) -> NoReturn:
    """Exit, and have this process's command line run again after ``after_s``.

    There is no exec, so the successor has another pid. Under `meshd.install.services.keepalive` this only exits.
    """
    if "_MESHD_KEEPALIVE" not in os.environ:
        later = (
            f"import subprocess, sys, time; time.sleep({after_s}); subprocess.Popen(sys.argv[1:], stdout=1, stderr=2)"
        )
        command = [sys.executable, "-P", "-c", later, sys.executable, *sys.orig_argv[1:]]
        subprocess.Popen(command, stdout=1, stderr=2)  # noqa: S603 - meshd builds this command itself.
    os._exit(1)


def lower_priority(nice: int) -> None:  # noqa: ARG001
    """Give this process the priority "below normal", the only class between normal and idle."""
    psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)


def lower_session_priority(nice: int) -> None:
    """Do nothing, because a Windows priority class already applies across sessions."""


def trim_heap() -> None:
    """Do nothing: Windows returns freed memory by itself."""


def discard_pages(address: int, size: int) -> None:
    """Do nothing, because Windows pages out unused memory automatically."""


def limit_memory(size: int) -> None:
    """Limit this process's total committed memory to ``size`` bytes, using a job object."""
    limits = _JobLimits(flags=_JOB_OBJECT_LIMIT_PROCESS_MEMORY, process_memory=size)
    job = wintypes.HANDLE(_kernel32.CreateJobObjectW(None, None))
    kind = _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION
    if _kernel32.SetInformationJobObject(job, kind, ctypes.byref(limits), ctypes.sizeof(limits)):
        _kernel32.AssignProcessToJobObject(job, wintypes.HANDLE(_winapi.GetCurrentProcess()))


# --- sockets ----------------------------------------------------------------------------------------------------------


def socket_read(number: int, size: int, /) -> bytes:
    """Read up to ``size`` bytes from the socket with the handle ``number``.

    `os.read` does not work on Windows sockets, so the handle is wrapped in a temporary socket object.
    """
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, number)
    try:
        return sock.recv(size)
    finally:
        sock.detach()


def socket_write(number: int, data: bytes | bytearray | memoryview, /) -> int:
    """Write to the socket with the handle ``number`` through a temporary socket object. Return the bytes sent."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, 0, number)
    try:
        return sock.send(data)
    finally:
        sock.detach()
