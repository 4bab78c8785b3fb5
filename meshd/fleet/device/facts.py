"""Read-only facts about this device and its installation."""

from __future__ import annotations

import contextlib
import getpass
import hashlib
import os
import platform
import re
import shutil
import socket
import struct
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from meshd import user_text
from meshd.fleet.device import environments, pip, places, service
from meshd.install import archives, prerequisites, source_build
from meshd.install.bootstrap import architecture, environment, is_termux, links_to
from meshd.install.shell import privilege, read, run

MB = 1 << 20
# This Linux ioctl request reads a network interface's MAC address.
_SIOCGIFHWADDR = 0x8927


def facts() -> dict[str, Any]:
    """Describe this device's hardware, operating system and meshd installation as a JSON object."""
    stamp = environments.current()
    return {
        "arch": architecture(),
        "platform": asdict(archives.this_platform()),
        "cpu_features": sorted(archives.cpu_features()),
        "lacks_openmp": platform.system() == "Linux" and not prerequisites.loads(archives.OPENMP),
        "libc": "".join(platform.libc_ver()),
        "nvidia": shutil.which("nvidia-smi") is not None,
        "machine": _machine(),
        "system": platform.system(),
        "kind": _kind(),
        "python": platform.python_version(),
        "pip": pip.is_present(),
        "hostname": socket.gethostname(),
        "user": getpass.getuser(),
        "privilege": privilege(),
        "service": service.kind(),
        "termux": is_termux(),
        "ram_mb": source_build.memory_mb(),
        "disk_free_mb": disk_free_mb(),
        "stamp": stamp,
        "environment": environments.described(stamp),
        "key": key_hash(places.read_edited(places.state() / "mesh.key")),
        "read_key": "".join(re.findall("mesh-read-[0-9a-f]{40}", places.read_edited(places.state() / "read.key"))[:1]),
        "on_path": bool(links()),
        "identity": _hash(read(places.state() / "node.key")),
        "macs": _macs(),
        "config": places.read_edited(places.state() / "meshd.toml"),
        "blocked": places.read_edited(places.state() / "blocked"),
        "range": read(places.state() / "range.json"),
        "installed": service.chosen().is_current(),
        "running": service.running(),
        "untold": places.untold().exists(),
        "boot_warning": service.boot_warning(),
        "undo": sorted(path.name for path in places.undo().glob("*")),
    }


def links() -> list[Path]:
    """Return the links that put the command meshd on the PATH."""
    return [link for link in links_to(environment()) if link.name == "meshd"]


def disk_free_mb() -> int:
    """Return the free space where meshd is installed."""
    return shutil.disk_usage(_existing(places.environments())).free // MB


def key_lines(text: str) -> list[str]:
    """Return the keys in a mesh key file. The first key is the one used for outgoing traffic."""
    return [line for _, line in user_text.entries(text)]


def key_hash(text: str) -> str:
    """Hash a key ring, so that it can be compared without being revealed. Return "" if it has no keys."""
    return _hash("\n".join(key_lines(text)))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest() if text else ""


def _machine() -> str:
    """Return a hash that identifies this running machine and home folder, or "" if it cannot be determined.

    It shows whether two SSH addresses lead to the same device.
    """
    boot = read(Path("/proc/sys/kernel/random/boot_id")) or run(["sysctl", "-n", "kern.bootsessionuuid"]).text
    if not re.fullmatch(r"[\w-]{36}\s*", boot):
        return ""
    folders = [path.stat() for path in (Path.home(), Path("/proc/self/ns/net")) if os.access(path, os.F_OK)]
    return _hash(repr((boot, socket.gethostname(), _macs(), [(each.st_dev, each.st_ino) for each in folders])))


def _kind() -> str:
    """Return a hash shared by binary-compatible devices. If the CPU features are unreadable, it is unique to the host."""
    lines = read(Path("/proc/cpuinfo")).splitlines()
    features = sorted({line for line in lines if line.startswith(("flags", "Features", "isa"))})
    return _hash(repr((platform.system(), platform.libc_ver(), features or socket.gethostname())))


def _macs() -> list[str]:
    """Return the factory MAC addresses.

    Software-assigned ones (bridges, randomised Wi-Fi) do not identify the machine and may be stored on disk.
    """
    found: set[bytes] = set()
    with contextlib.suppress(OSError):  # Android denies access to the interface list.
        for _, name in socket.if_nameindex():
            found |= _hardware_address(name)
    return sorted(mac.hex(":") for mac in found if any(mac) and not mac[0] & 0b11)


def _hardware_address(interface: str) -> set[bytes]:
    """Return an interface's MAC address, if any. Linux only."""
    if sys.platform != "win32":
        import fcntl  # noqa: PLC0415 - This module does not exist on Windows.

        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
            return {fcntl.ioctl(asked, _SIOCGIFHWADDR, struct.pack("256s", interface.encode()[:15]))[18:24]}
    return set()


def _existing(path: Path) -> Path:
    while not path.exists():
        path = path.parent
    return path
