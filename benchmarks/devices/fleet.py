"""mass-equip on hosts with a Debian of their own: how long it takes to equip and to upgrade four of them.

Needs root and debootstrap. Root file systems and bundles stay in ``FLEET_CACHE``; a row with ``fetched`` includes a bundle's
download.

``FLEET_RUNS`` (times) may also name two checks that are too large for the tests: ``torch`` and ``life``. ``FLEET_PYTHON`` names
the prefix of one more Python for the latter.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from benchmarks.rigs.debian_hosts import Site, installed, site
from meshd.config import default_state_dir
from tests.fleet.numbers import FLAGS, MODEL
from tests.fleet.town import streams
from tests.netlab import machine

ROOM = ("--model", MODEL, f"--flags={FLAGS}")
WHOLE = "meshd wait --ready --replicas 2 --timeout 120"


def _row(bench: Recorder, what: str, done: dict[str, Any], **more: Any) -> None:
    devices, room = done["devices"], done["room"] or {}
    counts = {
        "changed": sum(bool(each["changes"]) for each in devices),
        "failed": sum(not each["ok"] for each in devices),
    }
    bench.row(what=what, seconds=done["seconds"], fetched=done["fetched"], room=room.get("status"), **counts, **more)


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


RUNS = {each.__name__: each for each in (times, torch, life)}


def run() -> None:
    bench = Recorder("fleet")
    if lacking := machine.lacking() or ("" if shutil.which("debootstrap") else "debootstrap is missing"):
        bench.row(skipped=lacking)
        return
    with tempfile.TemporaryDirectory() as place:
        old, new = (installed(Path(place), version) for version in ("1.0", "1.1"))
        for name in os.environ.get("FLEET_RUNS", "times").split(","):
            RUNS[name](bench, old, new)
