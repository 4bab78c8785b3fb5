"""The first minutes on a fresh Debian: from the install line to an answer, and from an invite's line to a room of two.

Needs root, and in ``ROOTFS`` a root file system with only Python (``debootstrap --include=python3 bookworm DIR``). Each device is
a copy of it in a network namespace, without a compiler. Downloads are left out: packages come from an index on the first device,
and SmolLM2-135M Q4_K_M from a file.

The first device installs a wheel, and gets the archive of llama.cpp in ``LLAMA_ARCHIVE`` from a mirror. The second is invited,
and has only the index. The third installs from a checkout, as the README says, and so builds the kernels.

`installations` needs none of that. It measures the two ways from source on this machine, with their downloads.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import resource
import select
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path

from packaging.utils import parse_wheel_filename

from benchmarks import Recorder
from benchmarks.rigs.smollm2_gguf import smollm2_file
from meshd.cli.chaos import netlab
from meshd.cli.chaos.netlab import NetLab
from meshd.install import compiler, llama
from meshd.install.bootstrap import PIP_WHEEL, address_of, download_pip
from meshd.install.downloads import Downloads
from meshd.install.wheel import WHEEL_NAME

ROOT = Path(__file__).resolve().parents[2]
_ENTER = 'cd "$0" && mount -t proc proc proc && mount --rbind /dev dev && mount --bind ../files mnt && chroot . "$@"'


def run() -> None:
    needed = ("ROOTFS", "LLAMA_ARCHIVE")
    if lacking := netlab.lacking() or next((f"{name} is not set" for name in needed if not os.environ.get(name)), ""):
        print(f"first_run is skipped: {lacking}")
        return
    with tempfile.TemporaryDirectory() as folder:
        prepare(Path(folder), Path(os.environ["ROOTFS"]), with_engine=True)
        with NetLab(3) as lab:
            measure(Devices(lab, Path(folder)), Recorder("first_run"))


def prepare(place: Path, rootfs: Path, *, with_engine: bool) -> None:
    """Make the devices' disks, and download everything into ``files``, which they see as /mnt."""
    files = place / "files"
    pip = [sys.executable, "-m", "pip", "wheel", "-q", "-c", ROOT / "constraints.txt", "-w", files]
    subprocess.run([*pip, ROOT, "diskcache"], check=True)
    if with_engine:
        subprocess.run([*pip, "--no-deps", llama.OPENMP_PROVIDER], check=True)
        project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
        subprocess.run([*pip, *project["build-system"]["requires"], compiler.REQUIREMENT], check=True)
        subprocess.run(["git", "clone", "-q", ROOT, files / "checkout"], check=True)
        (files / "llama-cpp-python").mkdir()
        source = Downloads(files).fetch(address_of("llama-cpp-python", llama.SOURCE.name), llama.SOURCE.sha256)
        source.rename(files / "llama-cpp-python" / llama.SOURCE.name)
        shutil.copy(smollm2_file("Q4_K_M"), files / "model.gguf")
        shutil.copy(os.environ["LLAMA_ARCHIVE"], files / "llama.tar.gz")
    (files / PIP_WHEEL).write_bytes(download_pip())
    for wheel in set(files.glob("*.whl")) - {files / WHEEL_NAME}:
        (project := files / parse_wheel_filename(wheel.name)[0]).mkdir()
        shutil.move(wheel, project)
    for host in range(3):
        subprocess.run(["cp", "-a", rootfs, place / str(host)], check=True)


class Devices:
    """Three devices, of which the first serves /mnt."""

    def __init__(self, lab: NetLab, place: Path) -> None:
        self.lab, self.place, self.index = lab, place, f"http://{lab.address(0)}:8000"
        self.shell(0, "python3 -m http.server -d /mnt 8000 >/dev/null 2>&1 &")
        self.shell(0, "until grep -q ':1F40 ' /proc/net/tcp /proc/net/tcp6; do sleep 0.1; done")  # port 8000

    def shell(self, host: int, line: str) -> list[tuple[float, str]]:
        """Run a line on a device; return its output with the seconds at which each line came."""
        enter = ["ip", "netns", "exec", self.lab.namespace(host), "sh", "-c", _ENTER, str(self.place / str(host))]
        clean = ["env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/bin", "MESHD_OFFLINE=1"]
        clean += [f"PIP_INDEX_URL={self.index}", f"PIP_TRUSTED_HOST={self.lab.address(0)}"]
        clean += [f"MESHD_TORCH_INDEX={self.index}/absent", "MESHD_LLAMA_MIRROR=http://127.0.0.1:1"]
        began = time.monotonic()
        with subprocess.Popen(
            [*enter, *clean, "sh", "-c", line], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        ) as process:
            printed = [(time.monotonic() - began, text) for text in process.stdout]
        if process.returncode:
            raise RuntimeError(f"{line[:60]} failed: {printed}")
        return [*printed, (time.monotonic() - began, "")]

    def first_answer(self, variables: str, source: str = WHEEL_NAME, host: int = 0) -> dict[str, object]:
        install_s = self.shell(host, f"{variables} python3 /mnt/{source}/meshd/install")[-1][0]
        answer = self.shell(host, "meshd run /mnt/model.gguf 'What is the capital of France?'")
        assert any("Paris" in text for _, text in answer), answer
        return {"install_s": install_s, "run_s": answer[-1][0], **self.installed(host)}

    def invited(self, host: int) -> dict[str, object]:
        line = json.loads("".join(text for _, text in self.shell(0, "meshd invite --json")))["line"]
        printed = self.shell(host, f"{line} && meshd wait --replicas 2 --timeout 300")
        in_room_s = next(s for s, text in printed if "in the room" in text)
        return {"in_room_s": in_room_s, "replica_s": printed[-1][0], **self.installed(host)}

    def installed(self, host: int) -> dict[str, object]:
        size_mb = int(self.shell(host, "du -sm /root/.local/share/meshd-envs")[0][1].split()[0])
        status = json.loads("".join(text for _, text in self.shell(host, "meshd status --json")))
        return {"installed_mb": size_mb, "kernels": status["engine_info"].get("kernels")}


def measure(devices: Devices, recorder: Recorder) -> None:
    sha256 = hashlib.sha256((devices.place / "files/llama.tar.gz").read_bytes()).hexdigest()
    archive = f"MESHD_LLAMA_ARCHIVE='{devices.index}/llama.tar.gz#sha256={sha256}'"
    recorder.row(what="from a wheel", **devices.first_answer(archive))
    recorder.row(what="invite, only Python", **devices.invited(1))
    for host in (1, 0):
        devices.shell(host, "meshd stop")
    recorder.row(what="from a checkout", **devices.first_answer(archive, "checkout", host=2))


def installations(recorder: Recorder) -> None:
    """Measure `sh install.sh` in a fresh clone and `pipx install` of its git URL, each with empty caches.

    The installer takes the llama.cpp that this environment has unpacked, or else no engine. pipx takes none.
    """
    archives = [llama.downloads().folder / file.sha256 for file in getattr(llama.unpacked(), "files", ())]
    engine = {"MESHD_LLAMA_ARCHIVE": f"{archives[0]}#sha256={archives[0].name}"} if archives else {}
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder)
        subprocess.run(["git", "clone", "-q", ROOT, place / "clone"], check=True)
        subprocess.run([sys.executable, "-m", "venv", place / "tools"], check=True)
        subprocess.run([place / "tools/bin/pip", "install", "-qq", "pipx"], check=True)
        ways = {
            "pipx install": [place / "tools/bin/pipx", "install", f"git+{(place / 'clone').as_uri()}"],
            "sh install.sh": ["sh", place / "clone/install.sh", *([] if engine else ["--engine", "none"])],
        }
        for number, (what, command) in enumerate(ways.items()):
            home = place / str(number)
            figures = _installation(command, home, engine)
            built = sorted({path.name for path in home.glob("**/site-packages/meshd/**/kernels/built/*")})
            recorder.row(what=what, **figures, kernels=built)


def _installation(command: list[str | Path], home: Path, more: dict[str, str]) -> dict[str, object]:
    """Run a command at a terminal of its own, with its folders in ``home``."""
    names = ("XDG_CACHE_HOME", "XDG_DATA_HOME", "XDG_BIN_HOME", "PIPX_HOME", "PIPX_BIN_DIR", "PIPX_MAN_DIR", "TMPDIR")
    for name in names:
        (home / name).mkdir(parents=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("MESHD_", "PYTHON"))}
    variables = inherited | more | {name: str(home / name) for name in (*names, "MESHD_STATE_DIR")}
    screen, terminal = os.openpty()
    used_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    began = time.monotonic()
    shown = b""
    temporary_bytes = 0
    words = ["setsid", "--ctty", "--wait", *command]
    with subprocess.Popen(words, stdin=terminal, stdout=terminal, stderr=terminal, env=variables, cwd=home) as process:
        while process.poll() is None:
            time.sleep(1)
            while select.select([screen], [], [], 0)[0]:
                shown += os.read(screen, 1 << 16)
            with contextlib.suppress(OSError):  # files come and go
                temporary_bytes = max(
                    temporary_bytes, sum(each.lstat().st_size for each in (home / "TMPDIR").rglob("*"))
                )
    os.close(screen)
    os.close(terminal)
    if process.returncode:
        raise RuntimeError(f"{command} failed: {shown[-2000:].decode(errors='replace')}")
    return {
        "processor_s": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - used_s,
        "wall_s": time.monotonic() - began,
        "temporary_mb": temporary_bytes >> 20,
        "says_so": b"compiling meshd's kernels" in shown,
    }


if __name__ == "__main__":
    run()
