"""A room that nobody touches: three fresh devices join by invite, are upgraded under load, and lose power.

Needs root, and in ``ROOTFS`` a root file system with Python and cron (``debootstrap --include=python3,cron bookworm DIR``). The
devices are those of `first_run`, and serve the rehearsal model. The third one's owner does not allow upgrades. One client stays
at each device; it knows no other, and never tries again.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx

from benchmarks import Recorder
from benchmarks.devices.first_run import Devices, prepare
from meshd import __version__, system
from meshd.cli.chaos import netlab
from meshd.cli.chaos.netlab import NetLab
from meshd.install.wheel import WHEEL_NAME, file_name
from tests.install.upgrade import builds

HOSTS = range(3)
NEWER, BROKEN = "9.0", "9.1"
_BODY = {"prompt": "hi", "max_tokens": 32, "temperature": 0, "stream": True}


def run() -> None:
    rootfs = Path(os.environ.get("ROOTFS", "/absent"))
    if lacking := netlab.lacking() or ("" if (rootfs / "usr/sbin/cron").exists() else "ROOTFS has no cron"):
        print(f"upgrade is skipped: {lacking}")
        return
    with tempfile.TemporaryDirectory() as folder:
        prepare(Path(folder), rootfs, with_engine=False)
        measure(Path(folder), Recorder("upgrade"))


def measure(place: Path, recorder: Recorder) -> None:
    for version, fault in ((NEWER, ""), (BROKEN, builds.CRASHES)):
        checkout = builds.copy(place / version, version, fault)
        code = "import sys, meshd.install.wheel as w; sys.stdout.buffer.write(w.own_wheel())"
        wheel = subprocess.check_output([sys.executable, "-c", code], cwd=checkout)
        (place / "files" / file_name("meshd", version)).write_bytes(wheel)
        shutil.rmtree(checkout)
    with NetLab(len(HOSTS)) as lab:
        devices = Devices(lab, place)
        _found_a_room(devices)
        for what, version, status in (("upgrade", NEWER, 0), ("broken version", BROKEN, 1)):
            devices.shell(0, f"python3 /mnt/{file_name('meshd', version)}/meshd/install --engine none")
            with _clients(lab) as answers:
                printed = devices.shell(0, f"meshd upgrade --room; test $? = {status}")
            assert _versions(devices) == [NEWER, NEWER, __version__]
            lost = sum(answer != answers[0] for answer in answers)
            said = [text.strip() for _, text in printed if text]
            recorder.row(what=what, seconds=printed[-1][0], answers=len(answers), lost=lost, said=said)
        devices.shell(0, f"python3 /mnt/{file_name('meshd', NEWER)}/meshd/install --engine none")
        recorder.row(what="power cut of all", **_power_cut(devices, answers[0]), versions=_versions(devices))


def _found_a_room(devices: Devices) -> None:
    for host in HOSTS:
        devices.shell(
            host,
            f"mkdir -p /root/.local/share/meshd && echo 'name = \"n{host + 1}\"' > /root/.local/share/meshd/meshd.toml",
        )
    devices.shell(0, f"python3 /mnt/{WHEEL_NAME}/meshd/install --engine none")
    devices.shell(0, "meshd run hash:8,step_ms=10 </dev/null && meshd service install")
    lines = [_document(devices, 0, "meshd invite --json")["line"] for _ in HOSTS[1:]]
    with ThreadPoolExecutor() as pool:
        list(
            pool.map(
                devices.shell,
                HOSTS[1:],
                (f"{lines[0]} --at-boot --allow-upgrades", f"{lines[1]} --at-boot --no-allow-upgrades"),
            )
        )
    for host in HOSTS:
        devices.shell(host, "meshd wait --replicas 3 --timeout 120")


def _document(devices: Devices, host: int, line: str) -> dict:
    return json.loads("".join(text for _, text in devices.shell(host, line)))


def _versions(devices: Devices) -> list[str]:
    return [_document(devices, host, "meshd status --json")["version"] for host in HOSTS]


def _answer(lab: NetLab, host: int) -> str:
    """The text of one streamed answer, or what went wrong."""
    try:
        with lab.inside(host):
            response = httpx.post(
                "http://127.0.0.1:8090/v1/completions", json=_BODY, timeout=120, trust_env=False, verify=False
            )
        *events, last = [
            line[6:] for line in response.raise_for_status().text.splitlines() if line.startswith("data: ")
        ]
        return "".join(json.loads(event)["choices"][0]["text"] for event in events) + last
    except (httpx.HTTPError, KeyError, ValueError) as error:
        return f"lost: {error!r}"


@contextmanager
def _clients(lab: NetLab) -> Iterator[list[str]]:
    """Yield the answers, of which the first is undisturbed."""
    answers, over = [_answer(lab, 0)], threading.Event()
    assert answers[0].endswith("[DONE]"), answers

    def ask(host: int) -> None:
        while not over.is_set():
            answers.append(answer := _answer(lab, host))
            if answer != answers[0]:
                print(f"n{host + 1}: {answer}", flush=True)
                over.wait(0.5)

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(ask, host) for host in HOSTS]
        try:
            yield answers
        finally:
            over.set()
    for client in clients:
        client.result()


def _power_cut(devices: Devices, expected: str) -> dict[str, float]:
    """Kill every process, then start only what an init system would: cron."""
    lab = devices.lab
    for number in (system.suspend, system.kill):  # no supervisor sees its daemon die
        for host in HOSTS:
            for pid in netlab.tool("ip", "netns", "pids", lab.namespace(host)).split():
                number(int(pid))
    began = time.monotonic()
    for host in HOSTS:
        devices.shell(host, "rm -f /run/crond.* && /usr/sbin/cron >/dev/null 2>&1")
    for host in HOSTS:
        while _answer(lab, host) != expected:
            assert time.monotonic() - began < 120, f"n{host + 1} has not come back"
            time.sleep(0.2)
    return {"seconds": time.monotonic() - began}


if __name__ == "__main__":
    run()
