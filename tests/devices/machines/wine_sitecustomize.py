"""The ``sitecustomize`` of the Python under Wine. It stands in for two things that Windows has and Wine 10 lacks."""

import _winapi
import os
import time
from importlib.machinery import SourceFileLoader
from types import SimpleNamespace

_exec_module = SourceFileLoader.exec_module


def create_junction(target, name):
    """Wine follows Linux's links instead."""
    import subprocess

    paths = ["/wine/drive_c" + path[2:].replace(os.sep, "/") for path in (target, name)]
    subprocess.run([r"C:\windows\system32\start.exe", "/unix", "/usr/bin/ln", "-s", *paths], check=False)
    while not os.path.lexists(name):  # Wine cannot wait for a program of Linux
        time.sleep(0.1)


def exec_module(loader, module):
    """At its start trio asks whether a firewall's layer wraps the sockets. Wine knows only the question for the base handle."""
    _exec_module(loader, module)
    if module.__name__ == "trio._core._windows_cffi":
        module.WSAIoctls = SimpleNamespace(
            **dict.fromkeys(module.WSAIoctls.__members__, module.WSAIoctls.SIO_BASE_HANDLE)
        )


_winapi.CreateJunction = create_junction
SourceFileLoader.exec_module = exec_module
