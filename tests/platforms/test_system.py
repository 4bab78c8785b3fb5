"""The contract of `meshd.system`, against the system that runs the tests."""

import ast
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import pytest

from meshd import system
from meshd.system.state_folder import StateFolder, holder_of, write_whole
from tests.rooms import PATIENCE_S, until


@contextmanager
def python(code, *arguments, **options):
    command = [sys.executable, "-uc", f"import os, sys, time\nfrom meshd import system\n{code}", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as child:
        try:
            yield child
        finally:
            child.kill()


def test_both_families_export_the_same_names():
    def exported(name):
        tree = ast.parse(Path(system.__file__).with_name(name).read_bytes())
        return next(ast.literal_eval(node.value) for node in tree.body if ast.unparse(node).startswith("__all__"))

    assert exported("posix.py") == exported("windows.py")


@pytest.mark.parametrize("first", [False, True])
@pytest.mark.parametrize("second", [False, True])
def test_only_shared_locks_coexist_and_none_hides_the_contents(tmp_path, first, second):
    path = tmp_path / "lock"
    path.touch()
    with path.open("rb") as other:
        with path.open("rb") as holder:
            system.lock(holder.fileno(), shared=first)
            assert system.try_lock(other.fileno(), shared=second) == (first and second)
            path.write_bytes(b"notes")
            assert path.read_bytes() == b"notes"
        assert system.try_lock(other.fileno(), shared=second)


def test_a_killed_process_frees_its_state_folder(tmp_path):
    code = """
from meshd.system.state_folder import Path, StateFolder
with StateFolder(Path(sys.argv[1])): print(os.getpid()); time.sleep(600)"""
    with python(code, tmp_path, **system.DETACHED) as child:
        pid = int(child.stdout.readline())
        assert holder_of(tmp_path) == str(pid)
        assert system.is_running(pid)
        assert pid in system.descendants(os.getpid())
        system.kill(pid)
    until(lambda: holder_of(tmp_path) is None, "the lock is released")
    until(lambda: not system.is_running(pid), "the process is gone")


def test_a_look_at_the_lock_does_not_fail_a_starting_daemon(tmp_path, monkeypatch):
    with (tmp_path / "lock").open("wb+") as looking:
        system.lock(looking.fileno(), shared=True)
        monkeypatch.setattr("time.sleep", lambda _: looking.close())
        with StateFolder(tmp_path):
            assert holder_of(tmp_path) == str(os.getpid())


def test_a_file_is_replaced_under_a_brief_reader(tmp_path):
    path = tmp_path / "Schlüssel"
    write_whole(path, b"old")
    with path.open("rb") as reader:
        threading.Timer(0.05, reader.close).start()
        write_whole(path, b"new\n\x1a")
    assert path.read_bytes() == b"new\n\x1a"
    assert system.is_private(path.stat().st_mode)


def test_a_movable_file_is_written_renamed_and_removed_while_open(tmp_path):
    draft, final = tmp_path / "Entwürfe", tmp_path / "final"
    with open(draft, "xb+", opener=system.open_movable) as held:
        draft.write_bytes(b"\r\n")
        draft.replace(final)
        assert held.read() == b"\r\n"
        final.unlink()
    with pytest.raises(FileNotFoundError), open(final, "rb", opener=system.open_movable):
        pass


def test_a_request_to_stop_arrives_as_sigterm():
    code = """
import signal
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
system.prepare_daemon()
print()
while True: time.sleep(0.01)"""
    with python(code, **system.DETACHED) as child:
        child.stdout.readline()
        system.ask_to_stop(child.pid)
        assert child.wait(PATIENCE_S) == 7


def test_a_restart_keeps_the_arguments_and_the_output(tmp_path):
    code = "if os.path.exists(sys.argv[1]): print('again')\nelse: os.mkdir(sys.argv[1]); system.restart(0)"
    with python(code, tmp_path / "a b") as child:
        assert child.stdout.read() == "again\n"


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has no memory limit")
def test_memory_is_limited():
    code = """
system.limit_memory(1 << 27)
bytearray(1 << 20)
try: bytearray(1 << 28)
except MemoryError: print("refused")"""
    with python(code) as child:
        assert child.stdout.read() == "refused\n"


def test_a_child_gets_one_end_of_a_socketpair():
    ours, theirs = socket.socketpair()
    code = "print(system.worker_socket(sys.argv[1]).makefile('rb').read())"
    options = system.worker_options(theirs, os.environ)
    with ours, theirs, python(code, theirs.fileno(), stdin=subprocess.PIPE, **options) as child:
        child.stdin.buffer.write(system.worker_input(theirs, child.pid))
        child.stdin.close()
        theirs.close()
        ours.setblocking(False)
        with pytest.raises(BlockingIOError):
            system.socket_read(ours.fileno(), 1)
        assert system.socket_write(ours.fileno(), memoryview(b"rows")) == 4
        ours.close()
        assert child.stdout.read() == "b'rows'\n"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no limit on descriptors")
def test_a_daemon_raises_its_file_limit_and_its_workers_can_select_on_any_descriptor():
    code = """
import resource, select, socket
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 2000))
system.prepare_daemon()
ours, theirs = socket.socketpair()
select.select([system.worker_socket(os.dup2(theirs.fileno(), 1500))], [], [], 0)
assert os.get_inheritable(1500)
print(system.open_file_limit())
"""
    with python(code) as child:
        assert child.stdout.read() == "2000\n"
