"""Hosts with a minimal Debian of their own and no internet, and an administrator who has installed meshd's wheel."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from meshd.cli.chaos.netlab import NetLab
from tests.fleet.town import ROOT, newer, wheels
from tests.netlab.machine import Machine

CACHE = Path(os.environ.get("FLEET_CACHE") or Path.home() / ".cache/meshd/fleet")

# The disk is an overlay over the shared root file system ($SITE).
_BOOT = """\
set -e
mount --make-rprivate /
mkdir -p "$DISK/upper" "$DISK/work" "$DISK/merged"
mount -t overlay overlay -o "lowerdir=$SITE,upperdir=$DISK/upper,workdir=$DISK/work" "$DISK/merged"
cd "$DISK/merged"
mount -t proc proc proc
mount -t tmpfs tmpfs run
mkdir -p run/sshd ".$DISK"
cp "$DISK/init.py" "$DISK/host_key" "$DISK/authorized_keys" ".$DISK"
grep -v SetEnv "$DISK/sshd_config" > ".$DISK/sshd_config"
for folder in {shared}; do mkdir -p ".$folder"; mount --bind -o ro "$folder" ".$folder"; done
hostname "$NAME"
exec chroot . python3 "$DISK/init.py" "$DISK/sshd_config"
"""


def _root(release: str) -> Path:
    place = CACHE / release
    if not place.exists():
        part = place.with_suffix(".part")
        shutil.rmtree(part, ignore_errors=True)
        packages = "--include=python3,openssh-server,procps"
        subprocess.run(["debootstrap", "--variant=minbase", packages, release, part], check=True, stdout=sys.stderr)
        # debootstrap cannot order the dependencies of Debian 13's cron.
        cron = ["apt-get", "install", "-y", "--no-install-recommends", "cron", "systemd-standalone-sysusers"]
        subprocess.run(["chroot", part, *cron], check=True, stdout=sys.stderr)
        part.rename(place)
    return place


def installed(place: Path, version: str) -> Path:
    """Install this checkout's wheel under a version, without its dependencies. Return its `mass-equip`."""
    place = place / version
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", place], check=True)
    (wheel,) = wheels(newer(ROOT, place / "source", version), place / "wheel").iterdir()
    pip = [sys.executable, "-m", "pip", "--python", place / "bin/python", "install", "-q", "--no-deps", "--no-compile"]
    subprocess.run([*pip, wheel], check=True)
    return place / "bin/mass-equip"


class Site:
    """The hosts and the administrator, who has this machine's network for pip and the lab's for ssh."""

    def __init__(self, net: NetLab, place: Path, releases: Sequence[str], shared: Sequence[Path]) -> None:
        self.net, self.place, self.office = net, place, len(releases)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", place / "key"], check=True)
        self.hosts = [Machine(net, i, f"n{i + 1}", place / f"n{i + 1}", _root(each)) for i, each in enumerate(releases)]
        for host in self.hosts:
            host.boot_script = _BOOT.format(shared=shlex.join(map(str, shared)))
            host.make((place / "key.pub").read_text())
        (place / "config").write_text(
            f"User root\nIdentityFile {place}/key\nUserKnownHostsFile {place}/known\nStrictHostKeyChecking accept-new\n"
        )
        ssh = net.words(self.office, [str(shutil.which("ssh")), "-F", place / "config"])
        (place / "ssh").write_text(f'#!/bin/sh\nexec {shlex.join(ssh)} "$@"\n')
        (place / "ssh").chmod(0o755)
        self.fleet = place / "fleet"
        self.fleet.mkdir()
        (CACHE / "wheels").mkdir(exist_ok=True)
        (self.fleet / "wheels").symlink_to(CACHE / "wheels")
        self.environment = {**os.environ, "PATH": f"{place}:{os.environ['PATH']}"}

    def command(self, program: Path, *words: str | Machine) -> dict[str, Any]:
        """Run mass-equip. Return its document, with the ``seconds`` that it took and whether it ``fetched`` a bundle."""
        named = [word.address if isinstance(word, Machine) else word for word in words]
        bundles, began = set((CACHE / "wheels").iterdir()), time.monotonic()
        line = [program, "--json", "--fleet", self.fleet, *named]
        ended = subprocess.run(line, env=self.environment, stdout=subprocess.PIPE, text=True, check=False)
        assert ended.returncode == 0, ended.stdout
        fetched = bundles != set((CACHE / "wheels").iterdir())
        return json.loads(ended.stdout) | {"seconds": time.monotonic() - began, "fetched": fetched}

    def sh(self, host: Machine, script: str) -> str:
        """Run a script on a host, where $daemon is meshd's pid. Return its output."""
        script = f"daemon=$(cat .local/share/meshd/lock 2>/dev/null); {script}"
        return subprocess.check_output([self.place / "ssh", "-nq", host.address, script], text=True).strip()


@contextmanager
def site(releases: Sequence[str], shared: Sequence[Path] = ()) -> Iterator[Site]:
    """Boot a host for each Debian release. ``shared``: folders of this machine that they see."""
    with NetLab(len(releases) + 1) as net, tempfile.TemporaryDirectory() as place:
        made = Site(net, Path(place), releases, shared)
        try:
            for host in made.hosts:
                host.boot()
            yield made
        finally:
            for host in made.hosts:
                host.power_off()
