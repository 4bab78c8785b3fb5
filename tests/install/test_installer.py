"""The installer's decisions. `.ci/install` runs it whole."""

import hashlib
import shutil
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from meshd.errors import GrammarFailed
from meshd.inference.worker.decoding import masks
from meshd.install import bootstrap, engines, llama
from meshd.install.bootstrap import InstallFailed
from meshd.install.wheel import WHEEL_NAME, installed_versions, own_wheel


@pytest.mark.slow
def test_it_runs_out_of_a_wheel_under_a_bare_python(tmp_path):
    (tmp_path / WHEEL_NAME).write_bytes(own_wheel())
    shown = subprocess.check_output([sys.executable, "-IS", f"{WHEEL_NAME}/meshd/install", "--help"], cwd=tmp_path)
    assert b"--engine" in shown


def test_pip_is_taken_only_with_its_hash(monkeypatch):
    served = {
        "https://mirror.example/simple/pip/": f'<a href="../../f/{bootstrap.PIP_WHEEL}#sha256=0">'.encode(),
        f"https://mirror.example/f/{bootstrap.PIP_WHEEL}": b"pip",
    }
    monkeypatch.setenv("PIP_INDEX_URL", "https://mirror.example/simple/")
    monkeypatch.setattr(bootstrap, "_download", served.__getitem__)
    with pytest.raises(InstallFailed, match="no intact"):
        bootstrap.download_pip()
    monkeypatch.setattr(bootstrap, "PIP_SHA256", hashlib.sha256(b"pip").hexdigest())
    assert bootstrap.download_pip() == b"pip"


@pytest.mark.skipif(sys.platform == "win32", reason="Windows gets a copy, not a link")
def test_the_command_lands_on_the_path_and_overwrites_no_program(tmp_path, monkeypatch):
    program, system = tmp_path / "meshd", tmp_path / "bin"
    program.touch(0o755)
    system.mkdir()
    monkeypatch.delenv("XDG_BIN_HOME", raising=False)
    for name in ("HOME", "PREFIX", "PATH"):
        monkeypatch.setenv(name, str(tmp_path))
    assert f'export PATH="{tmp_path}/.local/bin:$PATH"' in bootstrap.expose(program)
    monkeypatch.setenv("PATH", str(system))
    assert bootstrap.expose(program) == bootstrap.expose(program) == ""
    assert (system / "meshd").samefile(program)
    (system / "meshd").unlink()
    (system / "meshd").write_text("another")
    assert "stays" in bootstrap.expose(program)
    assert (system / "meshd").read_text() == "another"


@pytest.mark.skipif(sys.platform == "win32" or not shutil.which("bash"), reason="needs bash")
@pytest.mark.parametrize(
    ("system", "shell", "file"),
    [
        ("Darwin", "zsh", ".zshrc"),
        ("Darwin", "bash", ".profile"),
        ("Linux", "bash", ".bashrc"),
        ("Linux", "dash", ".profile"),
    ],
)
def test_the_advice_on_the_path_also_holds_in_later_terminals(tmp_path, monkeypatch, system, shell, file):
    home = tmp_path / "O'Neil $x"
    home.mkdir()
    (home / file).write_text("export KEPT=1")
    (program := tmp_path / "meshd").touch(0o755)
    monkeypatch.setattr("platform.system", lambda: system)
    monkeypatch.delenv("ZDOTDIR", raising=False)
    for name, value in {"HOME": home, "XDG_BIN_HOME": home / "bin", "SHELL": f"/bin/{shell}"}.items():
        monkeypatch.setenv(name, str(value))
    pasted = bootstrap.expose(program).partition("run this once: ")[2]
    assert bootstrap.output_of("bash", "-c", f"{pasted}; command -v meshd") == str(home / "bin/meshd")
    assert bootstrap.output_of("bash", "-c", f'. ~/{file}; echo $KEPT "$(command -v meshd)"') == f"1 {home}/bin/meshd"


def test_modules_are_compiled_once_whatever_the_variables_say(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    venv.create(tmp_path, symlinks=sys.platform != "win32")
    python = tmp_path / ("Scripts" if sys.platform == "win32" else "bin") / "python"
    bootstrap.keep_bytecode(tmp_path)
    assert bootstrap.output_of(python, "-c", "import sys; print(sys.dont_write_bytecode)") == "False"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the paths are those of POSIX")
@pytest.mark.parametrize("lost", ["", "pyvenv.cfg", "lib/*/site-packages/a.py", "lib/*/site-packages/*/RECORD"])
def test_the_environment_of_an_earlier_installer_is_taken_over_unless_it_is_half_removed(lost, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    link, prefixes = bootstrap.environment(), []
    venv.create(link, symlinks=True)
    (site,) = link.glob("lib/*/site-packages")
    (site / "a-1.dist-info").mkdir()
    (site / "a-1.dist-info/RECORD").write_text("a.py,sha256=x,0\n__pycache__/a.pyc,,\n")
    (site / "a.py").touch()
    for path in list(link.glob(lost)) if lost else []:
        path.unlink()
    monkeypatch.setattr(bootstrap, "ensure_pip", lambda _python: None)
    prefix = "import sys; print(sys.prefix)"
    monkeypatch.setattr(
        bootstrap, "pip_install", lambda python, *_: prefixes.append(bootstrap.output_of(python, "-Ic", prefix))
    )
    bootstrap.install(".")
    assert prefixes == [str(link.readlink())]
    assert (site / "a-1.dist-info").exists() == (not lost)
    assert bootstrap.lasting(link.readlink() / "bin/meshd") == link / "bin/meshd"


@pytest.mark.skipif(sys.platform == "win32", reason="mass-equip does not run on Windows")
def test_a_failed_upgrade_leaves_the_installation_of_an_earlier_mass_equip_as_it_is(tmp_path, monkeypatch):
    def failing(_python):
        raise InstallFailed("no index")

    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    (place := tmp_path / ".meshd/envs/0.1.0-a").mkdir(parents=True)
    (tmp_path / ".meshd/env").symlink_to(place)
    monkeypatch.setattr(bootstrap, "ensure_pip", failing)
    with pytest.raises(InstallFailed, match="no index"):
        bootstrap.install(".")
    assert [bootstrap.environment().readlink()] == list(place.parent.iterdir()) == [place]


def test_llama_cpp_is_pinned_to_one_version_everywhere():
    root = Path(bootstrap.__file__).parents[2]
    (pin,) = tomllib.loads((root / "pyproject.toml").read_text())["project"]["optional-dependencies"]["gguf"]
    assert pin == llama.REQUIREMENT
    for constraints in ("constraints.txt", "meshd/fleet/constraints.txt"):
        assert pin.replace("-", "_") in (root / constraints).read_text().split()


@pytest.mark.parametrize(
    ("output", "step"),
    [
        ("WARNING: The directory is not writable\n", "pip is working"),
        ("Collecting a\r\n  Downloading a.whl\r\n  ━━━ 1/1 MB\r\nWARNING: no cache\r\n", "Downloading a.whl"),
        ("Collecting a\nWARNING: Retrying (Retry(total=4))\n", "waiting for the package index"),
        ("Building wheel\n  [12/310] /usr/bin/c++ -O3 -c ggml.cpp\n", "compiled 12 of 310 files"),
    ],
)
def test_progress_names_the_latest_step_of_pip(output, step):
    assert bootstrap.pip_step(output) == step


@pytest.mark.slow
def test_a_failure_of_pip_is_one_line(monkeypatch, capsys):
    monkeypatch.setattr(bootstrap, "PROGRESS_S", 0.05)
    with pytest.raises(InstallFailed, match=r"\Ait cannot be installed: pip finds no trio<0 for this device.*\Z"):
        bootstrap.pip_install(Path(sys.executable), "it", ["--no-index", "trio<0"])
    assert " s: " in capsys.readouterr().err


@pytest.mark.parametrize(
    ("system", "machine", "prefix", "named"),
    [
        ("Darwin", "x86_64", "", "Darwin on x86_64"),
        ("Linux", "aarch64", "/data/data/com.termux/files/usr", "Android"),
        ("Linux", "armv7l", "", "Linux on armv7l"),
    ],
)
def test_torch_is_not_asked_for_where_there_is_none(monkeypatch, system, machine, prefix, named):
    monkeypatch.setenv("PREFIX", prefix)
    with pytest.raises(InstallFailed, match=f"none for {named}; .*meshd install gguf"):
        installed_for_torch(monkeypatch, system, machine, "2.14.1", None)


@pytest.mark.parametrize(
    "machine", [{"platform_machine": "armv7l"}, {"platform_machine": "armv8l"}, {"sys_platform": "android"}]
)
def test_an_entry_needs_no_package_that_it_can_do_without_and_would_have_to_compile(machine, monkeypatch):
    project = tomllib.loads((Path(bootstrap.__file__).parents[2] / "pyproject.toml").read_text())["project"]
    needed = [
        each for each in map(Requirement, project["dependencies"]) if not each.marker or each.marker.evaluate(machine)
    ]
    assert not {"llguidance", "safetensors"} & {each.name for each in needed}
    monkeypatch.setitem(sys.modules, "llguidance", None)
    with pytest.raises(GrammarFailed, match="llguidance"):
        masks._library.__wrapped__()


def test_a_32_bit_system_is_known_under_a_64_bit_kernel(monkeypatch):
    monkeypatch.setattr(bootstrap.platform, "machine", lambda: "aarch64")
    monkeypatch.setattr(bootstrap.shutil, "which", lambda name: name)
    assert (bootstrap.architecture(), bootstrap._as_32_bit()) == ("aarch64", [])
    monkeypatch.setattr(bootstrap.sys, "maxsize", (1 << 31) - 1)
    assert (bootstrap.architecture(), bootstrap._as_32_bit()) == ("armv7l", ["linux32"])


def installed_for_torch(monkeypatch, system, machine, own, pytorch):
    calls = []
    monkeypatch.setattr(engines.platform, "system", lambda: system)
    monkeypatch.setattr(engines.platform, "machine", lambda: machine)
    monkeypatch.setattr(engines.metadata, "distributions", lambda **_: [])
    monkeypatch.setattr(engines, "output_of", lambda *command: pytorch if "--index-url" in command else own)
    monkeypatch.setattr(engines, "pip_install", lambda _python, _what, arguments: calls.append(arguments))
    monkeypatch.delenv("MESHD_TORCH_INDEX", raising=False)
    engines._torch(pypi=False)
    assert [name[:5] for name in calls[-1]] == ["torch", "trans", "safet"]
    if len(calls) == 1:
        return []
    _, wanted, *source = calls[0]
    build, _, bounds = wanted.partition(",")
    assert f"torch{bounds}" == calls[-1][0]
    return [build, *source]


@pytest.mark.parametrize(
    ("device", "expected"),
    [
        (("Linux", "x86_64", "2.14.1, 2.13.0+cpu", None), ["torch==2.13.0+cpu"]),
        (
            ("Linux", "x86_64", "2.14.1", "2.14.1+cpu, 2.9.0+cpu"),
            ["torch==2.14.1+cpu", "--index-url", engines.TORCH_INDEX],
        ),
        (("Linux", "aarch64", "2.14.1", None), ["torch<2.10"]),
        (("Darwin", "arm64", "2.14.1", None), []),
    ],
)
def test_where_torch_comes_from(monkeypatch, device, expected):
    assert installed_for_torch(monkeypatch, *device) == expected


def test_cuda_is_never_fetched_unasked(monkeypatch):
    with pytest.raises(InstallFailed, match="meshd install torch-pypi"):
        installed_for_torch(monkeypatch, "Linux", "x86_64", "2.14.1", None)


def test_a_cut_off_line_installs_nothing(monkeypatch, capsys):
    monkeypatch.setattr(bootstrap, "install", pytest.fail)
    assert bootstrap.main([f"http://127.0.0.1:1/{WHEEL_NAME}", "--engine", "torch"]) == 1
    assert "cut off" in capsys.readouterr().err


@pytest.mark.skipif(sys.platform == "win32", reason="mass-equip does not run on Windows")
def test_both_commands_are_exposed_with_one_piece_of_advice(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_BIN_HOME", str(tmp_path / "bin"))
    programs = bootstrap.environment() / "bin"
    programs.mkdir(parents=True)
    for name in ("meshd", "mass-equip"):
        (programs / name).touch(0o755)
    monkeypatch.setattr(bootstrap, "install", lambda _source: programs / "meshd")
    assert bootstrap.main([".", "--engine", "none"]) == 0
    assert (tmp_path / "bin/mass-equip").samefile(programs / "mass-equip")
    assert capsys.readouterr().err.count("not on your PATH") == 1


def test_a_second_paste_names_the_path_even_if_it_is_interrupted(tmp_path, monkeypatch, capsys):
    def interrupted(_command, **_):
        raise KeyboardInterrupt

    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_BIN_HOME", str(tmp_path / "bin"))
    program = bootstrap._program("meshd")
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    monkeypatch.setattr(bootstrap, "_meshd_supporting", lambda _command: program)
    monkeypatch.setattr(bootstrap.subprocess, "call", interrupted)
    assert bootstrap.main([".", "--join", "LINK"]) == 130
    assert "not on your PATH" in capsys.readouterr().err.splitlines()[-1]


def test_an_environment_in_use_stays_where_there_is_no_proc(tmp_path, monkeypatch):
    link, listed = tmp_path / "env", bootstrap._command_lines
    used, unused = (bootstrap.environments(link) / name for name in "ab")
    for folder in used, unused:
        folder.mkdir(parents=True)
    monkeypatch.setattr(bootstrap, "_command_lines", lambda: listed(tmp_path / "no-proc"))
    monkeypatch.setattr(bootstrap, "output_of", lambda *_: None)
    bootstrap.delete_others(link)
    assert unused.exists(), "while nothing is known, nothing is deleted"
    monkeypatch.setattr(bootstrap, "output_of", lambda *_: f"launchd\n{used}/bin/python -m meshd")
    bootstrap.delete_others(link)
    assert (used.exists(), unused.exists()) == (True, False)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="a shell script stands for the environment's Python")
def test_an_installation_without_an_engine_has_a_folder_for_its_settings(tmp_path, monkeypatch):
    for name, place in (("XDG_DATA_HOME", ""), ("XDG_BIN_HOME", "bin"), ("MESHD_STATE_DIR", "state")):
        monkeypatch.setenv(name, str(tmp_path / place))
    python = bootstrap._program("python")
    python.parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    monkeypatch.setattr(bootstrap, "install", lambda _source: bootstrap._program("meshd"))
    assert bootstrap.main([".", "--engine", "none"]) == 0
    assert (tmp_path / "state").is_dir()


def test_an_interrupted_installation_does_not_count(tmp_path, monkeypatch):
    (tmp_path / "example-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    assert installed_versions("example") == []
    (tmp_path / "example-1.0.dist-info/METADATA").write_text("Name: example\nVersion: 1.0\n")
    assert installed_versions("example") == ["1.0"]
