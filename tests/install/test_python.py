"""Without a suitable Python, the installer finds one, fetches one, or prints this system's command."""

import ast
import hashlib
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from meshd.install import bootstrap
from meshd.install.bootstrap import InstallFailed
from meshd.install.without_python import fetching_python
from tests.install.pythons import bare_device, fetched, install_sh, program, publish_uv, python_script, uv_script

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="shell scripts stand for a Linux without Python")

ROOT = Path(__file__).parents[2]
ZSH = shutil.which("zsh")


@pytest.fixture
def home(tmp_path, monkeypatch):
    bare_device(tmp_path / "Ann Lee", monkeypatch, "Linux", "x86_64")
    monkeypatch.setenv("PIP_FIND_LINKS", Path.home().as_uri())
    return Path.home()


@pytest.mark.parametrize("file", ["__init__.py", "install/__init__.py", "install/__main__.py", "install/bootstrap.py"])
def test_python_3_8_can_read_the_installer(file):
    assert ast.parse((ROOT / "meshd" / file).read_text(), feature_version=(3, 8)).body


@pytest.mark.parametrize(
    ("system", "place"),
    [
        ("Linux", "bin/python3.11"),
        ("Linux", ".local/bin/python3.13"),
        ("Linux", ".pyenv/versions/3.12.1/bin/python3.12"),
        ("Linux", ".local/share/uv/python/cpython-3.14.2-linux-x86_64-gnu/bin/python3.14"),
        ("Windows", "Programs/Python/Python312/python.exe"),
        ("Windows", "Python/pythoncore-3.14-64/python.exe"),
    ],
)
def test_one_that_is_there_is_taken(home, monkeypatch, capsys, system, place):
    monkeypatch.setattr("platform.system", lambda: system)
    program(home / "bin/python3.15", "exit 127")
    python = program(home / place, python_script())
    assert bootstrap.suitable_python() == python
    assert capsys.readouterr().err == ""


def test_uv_comes_from_the_index_only_with_its_hash_and_leaves_just_a_python(home, monkeypatch, capsys):
    tag, _ = bootstrap._UV_WHEELS["Linux", "x86_64"]
    file = home / f"uv-{bootstrap.UV_VERSION}-py3-none-{tag}.whl"
    with zipfile.ZipFile(file, "w") as wheel:
        wheel.write(program(home / "uv", uv_script(home, "3.15")), f"uv-{bootstrap.UV_VERSION}.data/scripts/uv")
    with pytest.raises(InstallFailed):
        bootstrap.suitable_python()
    assert "no intact uv" in capsys.readouterr().err
    monkeypatch.setitem(bootstrap._UV_WHEELS, ("Linux", "x86_64"), (tag, hashlib.sha256(file.read_bytes()).hexdigest()))
    assert bootstrap.suitable_python() == fetched()
    assert "fetching Python 3.15 with uv" in capsys.readouterr().err
    assert [each.name for each in (home / ".local/share").iterdir()] == ["uv"]


@pytest.mark.parametrize(
    ("system", "tool", "command"),
    [
        ("Linux", "emerge", "uv python install 3.15"),
        ("Linux", "dnf", "sudo dnf install -y python3.12"),
        ("Windows", "winget", "winget install -e --id Python.Python.3.15"),
    ],
)
def test_where_none_can_be_fetched_the_last_words_are_a_command(home, monkeypatch, capsys, *, system, tool, command):
    monkeypatch.setattr("platform.system", lambda: system)
    program(home / "bin" / tool, "")
    program(home / "bin/uv", "exit 2")
    assert bootstrap.main(["."]) == 1
    assert capsys.readouterr().err.endswith(f"{command}\n")
    assert not any((home / ".local/share").iterdir())


@pytest.mark.parametrize(
    ("release", "listed", "ending"),
    [
        ("VERSION_CODENAME=virginia\nUBUNTU_CODENAME=jammy", "python3.10", "install -y python3.11"),
        ("VERSION_CODENAME=trixie", "", "install -y python3"),
        ("VERSION_CODENAME=focal", "python3.8 python3.12", "install -y python3.12"),
        ("VERSION_CODENAME=bullseye", "python3.9", "make -s altinstall)"),
    ],
    ids=["Mint", "Debian 13", "Ubuntu 20.04 with a further repository", "Debian 11"],
)
def test_the_command_for_apt_needs_neither_uv_nor_a_list_of_packages(home, monkeypatch, release, listed, ending):
    monkeypatch.setattr(bootstrap, "_OS_RELEASE", program(home / "os-release", release))
    program(home / "bin/apt-get", "")
    program(home / "bin/apt-cache", f"echo {listed}")
    with pytest.raises(InstallFailed, match="again: sudo apt-get update && sudo apt-get install") as failed:
        bootstrap.suitable_python()
    assert str(failed.value).endswith(ending)


def paste(line):
    return subprocess.run(["/bin/sh", "-c", line], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("downloader", ["curl", "wget"])
def test_without_any_python_the_script_fetches_one_once(home, downloader):
    publish_uv(home, downloader)
    first = install_sh()
    second = install_sh()
    assert first.stdout == second.stdout == f"{ROOT}/meshd/install --engine none\n"
    assert "fetching Python" in first.stderr
    assert second.stderr == ""


def test_without_any_python_or_network_the_script_prints_the_command(home):
    program(home / "bin/curl", "exit 6")
    program(home / "bin/apt-get", "exit 1")
    done = install_sh()
    assert done.returncode == 1
    assert done.stderr.endswith(": sudo apt-get update && sudo apt-get install -y python3 ca-certificates\n")


@pytest.mark.skipif(ZSH is None, reason="no zsh on this machine")
def test_zsh_may_run_the_script(home):
    program(home / "bin/python3", python_script())
    assert install_sh(ZSH).stdout == f"{ROOT}/meshd/install --engine none\n"


@pytest.mark.parametrize("downloader", ["curl", "wget"])
def test_an_invite_takes_one_paste_without_python(home, monkeypatch, downloader):
    monkeypatch.setenv("TMPDIR", str(home))
    monkeypatch.setenv("UV_PYTHON_INSTALL_DIR", str(home / "pythons"))
    publish_uv(home, downloader)
    done = paste(fetching_python('python3 -c "f(1);g" --join "a#b"') + " --at-boot")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("fetching Python")
    assert done.stdout.endswith("\n-c f(1);g --join a#b --at-boot\n")
    assert not list(home.glob("tmp.*"))


def test_that_line_prints_a_command_where_nothing_can_be_fetched_and_works_after_it(home):
    line = fetching_python("python3 --join link")
    failed = paste(line)
    assert failed.returncode == 1
    assert failed.stdout.endswith(": sudo apt-get update && sudo apt-get install -y python3 ca-certificates\n")
    program(home / "bin/python3", python_script())
    assert paste(line).stdout.endswith("\n--join link\n")


@pytest.mark.parametrize("status", [0, 1])
def test_a_device_whose_engine_fails_is_not_said_to_take_layers(home, capsys, status):
    script = f"case $1 in install) exit {status};; doing) echo about to take layers;; *) echo joined;; esac"
    program(bootstrap.environment() / "bin/meshd", script)
    assert bootstrap.main([".", "--engine", "gguf", "--join", "link"]) == 0
    said = capsys.readouterr()
    assert ("about to take" in said.out, "once it has an engine" in said.err) == (not status, bool(status))
