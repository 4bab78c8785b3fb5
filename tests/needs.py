"""What some tests need and a machine may lack, and how to get it. Standard library only.

As a program, it prints Debian's packages for the programs that are missing.
"""

import re
import shutil

PACKAGES = {
    "avahi-daemon": "avahi-daemon libnss-mdns",
    "c++": "g++",
    "caddy": "caddy",
    "cc": "gcc",
    "certutil": "libnss3-tools",
    "chromium": "chromium",
    "chromium-headless-shell": "chromium-headless-shell",
    "cron": "cron",
    "curl": "curl",
    "dbus-daemon": "dbus-daemon",
    "gcc": "gcc",
    "git": "git",
    "haproxy": "haproxy",
    "ip": "iproute2",
    "keepalived": "keepalived",
    "miniupnpd": "miniupnpd",
    "mkfs.ext4": "e2fsprogs",
    "nft": "nftables",
    "nginx": "nginx",
    "openssl": "openssl",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "qemu-aarch64": "qemu-user",
    "setsid": "util-linux",
    "sshd": "openssh-server",
    "systemd-analyze": "systemd",
    "wg-quick": "wireguard-tools",
    "wireguard-go": "wireguard-go",
}
"""Debian's package for each program. A test that is skipped for want of one names the program in its reason."""

_OTHER_CURES = {
    r"llama[-_]cpp": "`make .venv/gguf` with the internet or a C++ compiler",
    r"make model": "`make model`",
    r"the commits? ": "a clone with git's whole history",
    r"\broot\b": "root",
    r"no GPU": "a GPU (or `make test-gpu`)",
}


def missing_packages(programs=PACKAGES):
    """Return the packages of those programs that are not on the PATH."""
    return sorted({PACKAGES[program] for program in programs if shutil.which(program) is None})


def advice(reasons):
    """Return one line on how to run the tests that were skipped for these reasons; "" if there is nothing to get."""
    text = "\n".join(reasons)
    packages = missing_packages(PACKAGES.keys() & re.findall(r"[\w+-]+", text.lower()))
    cures = [f"`sudo apt install {' '.join(packages)}`"] if packages else []
    cures += [cure for sign, cure in _OTHER_CURES.items() if re.search(sign, text)]
    return f"The skipped tests need: {'; '.join(cures)}" if cures else ""


if __name__ == "__main__":
    print(*missing_packages())
