"""The installer on a Mac: Apple's old Python, Rosetta, and a Python that hides which environment it runs from."""

import sys
import venv

import pytest

from meshd.install import bootstrap
from tests.install.pythons import bare_device, fetched, install_sh, program, publish_uv, python_script, uv_script

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="shell scripts stand for the Mac's programs")

APP = "/Library/Frameworks/Python.framework/Versions/3.13/Resources/Python.app/Contents/MacOS/Python"
NATIVE = "cpython-3.15-macos-aarch64-none"


@pytest.fixture
def mac(tmp_path, monkeypatch):
    bare_device(tmp_path, monkeypatch, "Darwin", "arm64")
    return tmp_path


def run_intels_python(mac, monkeypatch, *, translated):
    """On an Intel Mac sysctl fails, because it does not know the name."""
    output_of = bootstrap.output_of
    answer = "1" if translated else None
    monkeypatch.setattr(
        bootstrap, "output_of", lambda *words: answer if "sysctl.proc_translated" in words else output_of(*words)
    )
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    monkeypatch.setattr(sys, "executable", program(mac / "intel", python_script("x86_64")))


def test_a_stock_mac_gets_a_python_or_else_a_command(mac, capsys):
    assert bootstrap.main(["."]) == 1
    assert capsys.readouterr().err.endswith("-macos11.pkg\n")
    program(mac / "bin/uv", uv_script(mac, NATIVE, "arm64"))
    assert bootstrap.suitable_python() == fetched()


@pytest.mark.skipif(sys.platform != "linux", reason="the script would find Homebrew's Python")
@pytest.mark.parametrize("has_tools", [True, False])
def test_apples_python_is_not_called_where_it_would_only_open_a_window(mac, has_tools):
    program(mac / "bin/xcode-select", f"exit {0 if has_tools else 2}")
    program(mac / "bin/python3", f": > {mac}/called; xcode-select -p")
    publish_uv(mac, "curl")
    assert install_sh().returncode == 0
    assert (mac / "called").exists() == has_tools


def test_homebrews_python_is_found_off_the_path_and_before_a_newer_one_for_intel(mac):
    program(mac / "usr/local/bin/python3.14", python_script("x86_64"))
    native = program(mac / "opt/homebrew/bin/python3.12", python_script("arm64"))
    assert bootstrap.suitable_python() == native


def test_a_python_under_rosetta_is_the_last_choice_and_is_named(mac, monkeypatch, capsys):
    run_intels_python(mac, monkeypatch, translated=True)
    assert bootstrap.suitable_python() == sys.executable
    assert "under Rosetta" in capsys.readouterr().err
    program(mac / "bin/uv", uv_script(mac, NATIVE, "arm64"))
    assert bootstrap.suitable_python() == fetched()


def test_an_intel_mac_keeps_its_python(mac, monkeypatch, capsys):
    run_intels_python(mac, monkeypatch, translated=False)
    assert bootstrap.suitable_python() == sys.executable
    assert capsys.readouterr().err == ""


def test_packages_for_another_processor_are_not_taken_over(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    venv.create(bootstrap.environment(), symlinks=True)
    (site,) = bootstrap.sites(bootstrap.environment())
    (site / "other.pth").write_text("import platform; platform.machine = lambda: 'other'\n")
    monkeypatch.setattr(bootstrap, "ensure_pip", lambda _python: None)
    monkeypatch.setattr(bootstrap, "pip_install", lambda *_: True)
    bootstrap.install(".")
    assert site.is_dir()
    assert not (site / "other.pth").exists()


@pytest.mark.parametrize("same_user", [True, False])
def test_a_second_install_keeps_the_environment_of_a_running_node(mac, monkeypatch, same_user):
    used = mac / "disk/envs/used"
    unused = mac / "disk/envs/unused"
    used.mkdir(parents=True)
    unused.mkdir()
    (mac / "data").symlink_to(mac / "disk")
    node = f"{APP} -P -m meshd start"
    variables = f"HOME={mac} __PYVENV_LAUNCHER__={used}/bin/python" if same_user else ""
    program(mac / "bin/ps", f"case $1 in *E*) echo {node} {variables};; *) echo {node};; esac")
    command_lines = bootstrap._command_lines
    monkeypatch.setattr(bootstrap, "_command_lines", lambda: command_lines(mac / "no-proc"))
    bootstrap.delete_others(mac / "data/env")
    assert used.exists()
    assert unused.exists() != same_user
