"""A device whose Pythons, uv and other programs are shell scripts."""

import shutil
import subprocess
import sys
from pathlib import Path

from meshd.install import bootstrap
from tests.environment import ROOT


def python_script(machine="x86_64", real=None):
    """Return a Python that answers the installer's questions. It prints any other arguments, or passes them to a ``real`` one."""
    others = f'*) exec "{real}" "$@"' if real else '-I*) ;; *) echo "$@"'
    return f'case "$*" in *machine*) echo {machine};; *realpath*) echo "$0";; {others};; esac'


def program(path, script):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


def uv_script(home, request, machine="x86_64", real=None):
    """Return a uv that has a Python only for ``request``."""
    python = program(home / "published", python_script(machine, real))
    folder = '"$UV_PYTHON_INSTALL_DIR/cpython-3.15.1-any/bin"'
    copies = f'cp "{python}" {folder}/python3 && cp "{python}" {folder}/python3.15'
    finds = f'[ "$*" = "python find {request}" ] && echo {folder}/python3 && exit'
    return f'{finds}; [ "$*" = "python install {request}" ] && mkdir -p {folder} && {copies}'


def publish_uv(home, downloader):
    """Give the device a curl or wget that has uv's installer."""
    uv = program(home / "uv", uv_script(home, bootstrap.FETCHED_PYTHON))
    uvs_installer = f'cp "{uv}" "$UV_UNMANAGED_INSTALL"'
    program(home / "bin" / downloader, f"case $* in *{bootstrap.UV_SCRIPT}) echo '{uvs_installer}';; esac")


def install_sh(shell="/bin/sh"):
    return subprocess.run([shell, ROOT / "install.sh", "--engine", "none"], capture_output=True, text=True, check=False)


def bare_device(home, monkeypatch, system, machine):
    """Leave only a Python that is too old, a few tools in ``bin``, and ``home`` as the package index."""
    program(home / "bin/id", "echo 1000")
    for tool in ("sh", "cp", "mkdir", "mktemp", "rm", "dirname"):
        (home / "bin" / tool).symlink_to(shutil.which(tool))
    for name in ("XDG_DATA_HOME", "UV_PYTHON_INSTALL_DIR", "PYENV_ROOT", "PREFIX", "LOCALAPPDATA"):
        monkeypatch.delenv(name, raising=False)
    for name, value in {"HOME": home, "PATH": home / "bin", "PIP_NO_INDEX": 1, "PIP_FIND_LINKS": home}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(sys, "executable", program(home / "old", "exit 1"))
    monkeypatch.setattr("platform.system", lambda: system)
    monkeypatch.setattr("platform.machine", lambda: machine)
    monkeypatch.setattr(bootstrap, "_MAC_FOLDERS", [f"{home}{folder}" for folder in bootstrap._MAC_FOLDERS])


def fetched():
    return str(Path.home() / ".local/share/uv/python/cpython-3.15.1-any/bin/python3.15")
