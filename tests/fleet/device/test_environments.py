"""What the device's half does with the wheels that it is sent."""

from __future__ import annotations

import fcntl
import io
import subprocess
import sys
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from meshd.fleet.device import environments, places
from meshd.install.bootstrap import InstallFailed, environment
from tests.rooms import until


@pytest.fixture(autouse=True)
def _only_home_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)


def test_a_python_whose_tarfile_knows_no_filters(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Debian 12, and so most boards, has 3.11.2; the filters came with 3.11.4."""
    carried: list[str] = []
    extractall = tarfile.TarFile.extractall

    def without_filter(self: tarfile.TarFile, path: str | Path = ".", members: Any = None) -> None:
        extractall(self, path, members)
        carried.extend(sorted(entry.name for entry in Path(path).iterdir()))

    monkeypatch.setattr(tarfile.TarFile, "extractall", without_filter)
    monkeypatch.delattr(tarfile, "data_filter", raising=False)
    monkeypatch.setattr(environments, "must", lambda *_words, **_more: "1.2")
    monkeypatch.setattr(environments, "_add_packages", lambda *_words: None)
    monkeypatch.setenv("HOME", str(tmp_path))
    with io.BytesIO() as wheels:
        with tarfile.open(fileobj=wheels, mode="w") as tar:
            tar.addfile(tarfile.TarInfo("meshd-1.2-py3-none-any.whl"))
        wheels.seek(0)
        request = {"stamp": "1.2-abc", "wheel": "meshd-1.2-py3-none-any.whl", "extra": ""}
        about = environments.build({**request, "system_site_packages": False}, wheels)
    assert carried == ["meshd-1.2-py3-none-any.whl"]
    assert about == {"version": "1.2", "engine": False, "extra": "", "warning": ""}


def test_the_environment_that_a_daemon_runs_in_stays(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Two switches without a restart in between: two runs of mass-equip that did not get that far."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for stamp in ("1-old", "1-a", "1-b", "1-c"):
        places.write_whole(places.environments() / stamp / environments.COMPLETE, "{}")
    environments.switch("1-a")
    words = [sys.executable, "-c", "input()", f"{places.environments()}/1-a/bin/meshd"]
    with subprocess.Popen(words, stdin=subprocess.PIPE) as daemon:
        for stamp in ("1-b", "1-c"):
            places.write_whole(places.environments() / stamp / environments.COMPLETE, "{}")
            environments.switch(stamp)
        daemon.communicate(b"\n", timeout=60)
    assert sorted(path.name for path in places.environments().iterdir()) == ["1-a", "1-b", "1-c"]


def test_a_build_whose_asker_was_cut_off_is_waited_for(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(environments, "must", lambda *_words, **_more: pytest.fail("it is being built already"))
    request = {"stamp": "1-a", "wheel": "w", "extra": "", "system_site_packages": False}
    places.home().mkdir()
    with ThreadPoolExecutor(1) as pool, (places.home() / "building").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # as the first build does
        second = pool.submit(environments.build, request, io.BytesIO())
        with pytest.raises(TimeoutError):
            second.result(timeout=0.3)
        places.write_whole(places.environments() / "1-a" / environments.COMPLETE, '{"version": "1"}')
        fcntl.flock(lock, fcntl.LOCK_UN)
        assert second.result(timeout=60) == {"version": "1"}


def test_a_torch_that_could_not_be_installed_is_tried_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """In the same environment, in which the daemon runs meanwhile."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(environments, "must", lambda *_words, **_more: "1.2")
    installed: list[str] = []
    online = False

    def pip(_place: Path, _carried: Path, _request: dict[str, Any], what: list[str]) -> None:
        if what[0].endswith("[engine]") and not online:
            raise InstallFailed("pip install: no route to host")
        installed.extend(what)

    def build(engine: bool = True) -> dict[str, Any]:
        with io.BytesIO() as wheels:
            with tarfile.open(fileobj=wheels, mode="w") as tar:
                tar.addfile(tarfile.TarInfo("w"))
            wheels.seek(0)
            request = {
                "stamp": "1.2-a",
                "wheel": "w",
                "extra": "engine" if engine else "",
                "system_site_packages": False,
            }
            return environments.build(request, wheels)

    monkeypatch.setattr(environments, "_add_packages", pip)
    first = {"version": "1.2", "engine": False, "extra": "engine", "warning": "pip install: no route to host"}
    assert build() == first
    (places.environments() / "1.2-a" / "bin/running").touch()  # what runs there must stay
    assert (build(), installed) == (first, ["w"])
    online = True
    assert build() == build(engine=False) == {"version": "1.2", "engine": True, "extra": "engine", "warning": ""}
    assert installed == ["w", "w[engine]"]
    assert (places.environments() / "1.2-a" / "bin/running").exists()


def test_a_bundle_is_installed_shared_and_verified(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "a home"))
    contents = {
        "meshd.whl": {
            "meshd/__init__.py": "__version__ = '1'",
            "meshd/daemon.py": "",
            "meshd/cli.py": "from dep import main",
        },
        "dep.whl": {"dep-1.data/platlib/dep.py": "def main(): print('ran')"},
    }

    def build(stamp: str, names: list[str], **more: bool) -> Path:
        with tarfile.open(fileobj=(sent := io.BytesIO()), mode="w") as tar:
            for name in names:
                with zipfile.ZipFile(tmp_path / name, "w") as wheel:
                    for file, text in contents[name].items():
                        wheel.writestr(file, text)
                tar.add(tmp_path / name, name)
        request = {"stamp": stamp, "wheel": "meshd.whl", "extra": "", "system_site_packages": False, "bundled": True}
        environments.build(request | more, io.BytesIO(sent.getvalue()))
        environments.switch(stamp)
        assert (subprocess.check_output([places.meshd()]), environments.damage()) == (b"ran\n", "")
        return next(environment().resolve().glob("lib/*/site-packages/dep.py"))

    first, second = build("1-a", list(contents)), build("1-b", ["meshd.whl"], reuse=True)
    assert first.samefile(second)
    second.write_text("")
    assert environments.damage() == "dep.py is missing or damaged"
    build("1-b", list(contents), fresh=True)

    def kept() -> list[str]:
        environments.tidy()
        return [path.name for path in places.environments().iterdir()]

    # An environment is in use, and so is kept, until its bytecode has been compiled in the background.
    until(lambda: kept() == ["1-b"], "only the current environment is left")
