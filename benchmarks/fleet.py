"""mass-equip on hosts with a Debian of their own: its times, a fleet's whole life, and repairs.

Needs root and debootstrap. FLEET_RUNS chooses among the runs below. FLEET_PYTHON names the prefix of one more Python for `life`.
Root file systems and bundles stay in FLEET_CACHE; a row with ``fetched`` includes a bundle's download.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks._debian_hosts import Site, installed, site
from meshd.cli.chaos.netlab import tool
from meshd.config import default_state_dir
from tests.fleet.numbers import FLAGS, MODEL
from tests.fleet.town import streams
from tests.netlab import machine

ROOM = ("--model", MODEL, f"--flags={FLAGS}")
WHOLE = "meshd wait --ready --replicas 2 --timeout 120"


def _row(bench: Recorder, lane: str, done: dict[str, Any], **more: Any) -> None:
    devices, room = done["devices"], done["room"] or {}
    counts = {
        "changed": sum(bool(each["changes"]) for each in devices),
        "failed": sum(not each["ok"] for each in devices),
    }
    bench.row(lane=lane, seconds=done["seconds"], fetched=done["fetched"], room=room.get("status"), **counts, **more)


def _under_load(bench: Recorder, lab: Site, program: Path, command: str) -> None:
    with streams(lab.net.words(lab.office, [sys.executable]), str(lab.fleet / "mesh.key"), lab.hosts) as seen:
        done = lab.command(program, command)
    _row(bench, command, done, right=seen["right"], wrong=seen["wrong"])
    assert seen["least"] > 0
    assert not seen["wrong"]


def times(bench: Recorder, old: Path, new: Path) -> None:
    """Four hosts and the rehearsal model."""
    with site(["bookworm"] * 4) as lab:
        _row(bench, "equip", lab.command(old, *lab.hosts, *ROOM))
        _row(bench, "again", lab.command(old))
        _under_load(bench, lab, new, "upgrade")


def torch(bench: Recorder, old: Path, new: Path) -> None:
    """Four hosts with torch. The first has SmolLM2, and the others fetch their layers from it."""
    with site(["bookworm"] * 4) as lab:
        first = lab.hosts[0]
        first.power_off()
        shutil.copytree(default_state_dir() / "models", first.disk / "upper/root/.local/share/meshd/models")
        first.boot()
        model = ("--model", "smollm2-135m", "--no-gguf", "--flags=--no-mdns --offline")
        _row(bench, "equip with torch", lab.command(old, *lab.hosts, *model))
        _row(bench, "again with torch", lab.command(old))
        _row(bench, "upgrade with torch", lab.command(new, "upgrade"))
        assert "Paris" in lab.sh(
            lab.hosts[3], "meshd ask --temperature 0 --max-tokens 16 'What is the capital of France?'"
        )


def silent(bench: Recorder, old: Path, _new: Path) -> None:
    """Two hosts at the end of a list, behind 28 addresses that swallow every packet."""
    with site(["bookworm"] * 2) as lab:
        absent = [lab.net.address(host) for host in range(100, 128)]
        entries = "".join(f"neigh add {address} lladdr 02:00:00:00:00:01 dev eth0\n" for address in absent)
        tool("ip", "-n", lab.net.namespace(lab.office), "-batch", "-", text=entries)
        _row(bench, "28 of 30 silent", lab.command(old, *absent, *lab.hosts, *ROOM, expect=1))


def life(bench: Recorder, old: Path, new: Path) -> None:
    """Debian 12 and 13 in one room. Every host is equipped, killed, rebooted, upgraded, given a new key and removed."""
    other = [Path(prefix)] if (prefix := os.environ.get("FLEET_PYTHON")) else []
    with site(["bookworm", "trixie"] * 2, other) as lab:
        lab.command(old, *lab.hosts[:3], *ROOM)
        lab.command(old, lab.hosts[3], *(f"--python={each}/bin/python3" for each in other))
        for host in lab.hosts:
            lab.sh(host, f"kill -9 $daemon; {WHOLE}")
            host.power_off()
            host.boot()
            lab.sh(host, WHOLE)
        _under_load(bench, lab, new, "upgrade")
        _under_load(bench, lab, new, "rotate-key")
        _under_load(bench, lab, new, "restart")
        systems = [
            lab.sh(host, "cat /etc/debian_version; .local/share/meshd-env/bin/python -V; meshd --version")
            for host in lab.hosts
        ]
        _row(
            bench,
            "remove",
            lab.command(new, "remove", "--all", "--purge"),
            systems=[each.split("\n") for each in systems],
        )
        for host in lab.hosts:
            assert not lab.sh(host, "pgrep -f 'm[e]shd start'; find /root /usr/local/bin -name '*meshd*'; crontab -l")


def repair(bench: Recorder, old: Path, _new: Path) -> None:
    """A run that is killed twice, then a hung daemon, a broken environment and a full disk at once, then the watchdog."""

    def equip(lane: str, expect: int = 0) -> list[str]:
        done = lab.command(old, expect=expect)
        told = [
            each["error"] or "; ".join(text for text in each["changes"] if "healed" in text) for each in done["devices"]
        ]
        _row(bench, lane, done, told=told)
        return told

    with site(["bookworm"] * 4) as lab:
        hung, broken, full, watched = lab.hosts
        lab.sh(full, "mount -t tmpfs -o size=400m,mode=700 tmpfs /root")
        line = [old, "--fleet", lab.fleet, *(host.address for host in lab.hosts), *ROOM]
        for host, sign in ((hung, ".meshd/envs/*/lib/*/site-packages/*"), (broken, ".local/share/meshd/meshd.toml")):
            with subprocess.Popen(line, env=lab.environment) as killed:
                while not any((host.disk / "upper/root").glob(sign)):
                    assert killed.poll() is None, f"it ended before there was {sign}"
                    time.sleep(0.1)
                killed.kill()
        assert any("not finished" in text for text in equip("half-finished"))
        lab.sh(broken, "rm -r $(dirname $(readlink /usr/local/bin/meshd))/../lib/*/site-packages/trio; kill -9 $daemon")
        lab.sh(full, "cat /dev/zero > filler 2>/dev/null; true")
        lab.sh(hung, "kill -STOP $daemon")
        told = equip("three faults", expect=1)
        assert ["did not answer" in told[0], "trio" in told[1], "disk is full" in told[2], not told[3]] == [True] * 4
        lab.sh(full, "rm filler")
        equip("disk freed")
        began = time.monotonic()
        lab.sh(watched, f"kill -STOP $daemon; {WHOLE}")
        bench.row(
            lane="watchdog",
            seconds=time.monotonic() - began,
            log=lab.sh(watched, "grep watchdog .local/share/meshd/service/log"),
        )


RUNS = {each.__name__: each for each in (life, repair, times, silent, torch)}


def run() -> None:
    bench = Recorder("fleet")
    if lacking := machine.lacking() or ("" if shutil.which("debootstrap") else "debootstrap is missing"):
        bench.row(skipped=lacking)
        return
    with tempfile.TemporaryDirectory() as place:
        old, new = (installed(Path(place), version) for version in ("1.0", "1.1"))
        for name in os.environ.get("FLEET_RUNS", ",".join(RUNS)).split(","):
            RUNS[name](bench, old, new)
