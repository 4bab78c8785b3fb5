"""Control characters of models and devices do not reach a terminal. A pipe gets the text as it is."""

import os
import subprocess
import sys
from contextlib import suppress

import pytest

from meshd.directory import Directory
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, FakeChain

pytestmark = pytest.mark.slow

pty = pytest.importorskip("pty")

TITLE = "\x1b]0;T\x07"
SHOWN = b"?]0;T?"


def on_a_terminal(*words, typed=b""):
    screen, terminal = pty.openpty()
    with subprocess.Popen([sys.executable, *words], stdin=subprocess.PIPE, stdout=terminal, stderr=terminal) as run:
        run.stdin.write(typed)
        run.stdin.close()
        os.close(terminal)
        shown = b""
        with os.fdopen(screen, "rb", buffering=0) as output, suppress(OSError):
            while part := output.read(4096):
                shown += part
    assert b"\x1b]" not in shown
    return shown


@pytest.fixture(scope="module")
def url():
    said = f"<think>{TITLE}</think>a{TITLE}\tb\u009b"
    room = Directory(N1).replace([member(N1, f"n{TITLE}", (0, 30))])
    with served(Rig(FakeChain(tuple(said.encode())), directory=room)) as address:
        yield address


def test_an_answer_and_its_thoughts(url):
    shown = on_a_terminal("-m", "meshd", "chat", "--url", url, typed=b"hi\n")
    assert b"\x1b[2m" in shown, "our own style stays"
    assert b"a" + SHOWN + b"\tb?" in shown


def test_a_table_with_a_nodes_name(url):
    assert b"n?]0;T" in on_a_terminal("-m", "meshd", "peers", "--url", url)


def test_a_pipe_gets_every_character(url):
    piped = subprocess.run([sys.executable, "-m", "meshd", "ask", "hi", "--url", url], capture_output=True, check=True)
    assert f"a{TITLE}".encode() in piped.stdout


def test_what_a_device_tells_mass_equip(tmp_path, monkeypatch):
    (tmp_path / "ssh").write_text(f"#!/bin/sh\necho '{TITLE}' >&2\nexit 255\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    main = "import sys; from meshd.fleet.command import main; main(sys.argv[1:])"
    assert SHOWN in on_a_terminal("-c", main, "status", "pi@127.0.0.1", "--fleet", str(tmp_path / "fleet"))
