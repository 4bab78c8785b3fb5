"""The installer and the services overwrite and delete only what meshd made, and name any path rightly."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshd.install import bootstrap, removal, shell
from meshd.install.bootstrap import InstallFailed
from meshd.install.services import boot_files, launchd, script, systemd, task_scheduler

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="shell scripts stand for the system's programs")


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Put a shell script on the PATH, in a home of the test's own."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def put(name, text):
        (tmp_path / name).write_text(f"#!/bin/sh\ncd {tmp_path}\n{text}\n")
        (tmp_path / name).chmod(0o755)

    return put


def service(kind, folder):
    return kind(folder / "state", "pi", True, Path(sys.executable), "mass-equip")


@pytest.mark.parametrize("said", ["", "crontabs/pi/: fopen: Permission denied", "fork: Cannot allocate memory"])
def test_a_crontab_that_cannot_be_read_is_not_replaced(program, tmp_path, said):
    program("crontab", f'[ "$1" = - ] && exec cat > table; echo "{said}" >&2; exit 1')
    job = service(script.CronJob, tmp_path)
    for change in (job.register, job.uninstall):
        with pytest.raises(InstallFailed, match=f"cannot be read, and stays as it is: {said}"):
            change()
    assert not (tmp_path / "table").exists()


@pytest.mark.parametrize("said", ["no crontab for pi", "crontab: can't open 'pi': No such file or directory"])
def test_a_user_without_a_crontab_gets_one(program, tmp_path, said):
    program("crontab", f'[ "$1" = - ] && exec cat > table; echo "{said}" >&2; exit 1')
    service(script.CronJob, tmp_path).register()
    assert (tmp_path / "table").read_text().startswith("@reboot ")


def test_a_crontab_keeps_every_byte_and_gains_no_warning(program, tmp_path):
    mine = b"# meshd\n0 4 * * * meshd restart # meshd\n# Gr\xfc\xdfe\x0c\xe2\x80\xa8\r\n\n@reboot backup # meshd\n"
    (tmp_path / "table").write_bytes(mine)
    program("crontab", '[ "$1" = - ] && exec cat > table; echo "warning: locale" >&2; cat table')
    job = service(script.CronJob, tmp_path)
    job.register()
    assert (tmp_path / "table").read_bytes().removeprefix(mine).startswith(b"@reboot setsid ")
    assert job.is_current()
    job.uninstall()
    assert (tmp_path / "table").read_bytes() == mine


@pytest.mark.parametrize("name", ["100% mine", "a\\%b", "a\\\\b", "$HOME's `id` #"])
@pytest.mark.parametrize("unescaped", ["", "%", "%\\"], ids=["busybox", "cronie", "debian"])
def test_every_cron_reads_the_path_as_it_is(name, unescaped):
    command = ""
    characters = iter(boot_files.cron_word(Path("/", name)))
    for character in characters:
        assert not (unescaped and character == "%"), "cron would end the line here"
        following = next(characters) if character == "\\" else ""
        command += following if following and following in unescaped else character + following
    assert subprocess.check_output(["sh", "-c", f"printf %s {command}"], text=True) == f"/{name}"
    assert boot_files.without_cron_line(boot_files.cron_table("", Path("/", name))) == ""


def test_a_unit_doubles_a_dollar_only_where_systemd_reads_variables(tmp_path, monkeypatch):
    state = Path('/a$b "%c\\')
    text = boot_files.unit(Path("/$x/meshd"), state, user="pi", models=Path("/mnt/$5%"))
    assert r'ExecStart="/$x/meshd" start --state-dir "/a$$b \"%%c\\"' in text.splitlines()
    assert r'ReadWritePaths="/a$b \"%%c\\"' in text.splitlines()
    assert 'ReadWritePaths="-/mnt/$5%%"' in text.splitlines()
    monkeypatch.setattr(systemd, "SYSTEM_UNIT", tmp_path / "unit")
    (tmp_path / "unit").write_text(text)
    assert systemd.system_unit_state() == state


def test_a_path_with_a_line_break_gets_no_service(tmp_path):
    with pytest.raises(InstallFailed, match="line break"):
        service(script.BareScript, tmp_path / "a\n* * * * * b").install()


@pytest.mark.parametrize(
    ("kind", "file"),
    [
        (systemd.SystemdUnit, ".config/systemd/user/meshd.service"),
        (launchd.LaunchdJob, "Library/LaunchAgents/meshd.plist"),
        (script.TermuxBoot, ".termux/boot/meshd"),
    ],
)
def test_a_service_that_the_owner_wrote_stays(program, tmp_path, kind, file):
    for manager in ("systemctl", "launchctl", "loginctl"):
        program(manager, "touch asked")
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text("meshd start --name mine\n")
    for change in (service(kind, tmp_path).install, service(kind, tmp_path).uninstall):
        with pytest.raises(InstallFailed, match="meshd did not write"):
            change()
    assert (tmp_path / file).read_text() == "meshd start --name mine\n"
    assert not (tmp_path / "asked").exists()


def test_a_task_that_the_owner_made_stays(program, tmp_path):
    program("schtasks", 'echo "$1" >> asked; echo "<Task><Command>mine.bat</Command></Task>"')
    task = service(task_scheduler.ScheduledTask, tmp_path)
    for change in (task.install, task.uninstall):
        with pytest.raises(InstallFailed, match="meshd did not make the task"):
            change()
    assert set(shell.read(tmp_path / "asked").split()) == {"/Query"}


def made(link):
    place = bootstrap.new_place(link)
    (place / "lib/python3/site-packages").mkdir(parents=True)
    bootstrap.keep_bytecode(place)
    return place


def test_only_environments_that_meshd_made_are_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr(removal, "links_to", lambda _: [])
    link = bootstrap.environment()
    old, new, elsewhere = made(link), made(link), made(tmp_path / "other")
    folder = bootstrap.environments(link)
    (folder / "20200101-000000-abcd/lib/python3/site-packages/meshd").mkdir(parents=True)
    (folder / "notes.txt").touch()
    (folder / "link").symlink_to(elsewhere)
    foreign = set(folder.iterdir()) - {old, new}
    bootstrap.switch(link, new)
    assert set(folder.iterdir()) == {new, *foreign}
    removal.remove()
    assert set(folder.iterdir()) == foreign
    assert list(elsewhere.rglob("*.pth"))


@pytest.mark.parametrize("theirs", ["env", "env/pyvenv.cfg"])
def test_an_overlay_does_not_take_the_place_of_the_owners_env(tmp_path, theirs):
    (tmp_path / theirs).parent.mkdir(exist_ok=True)
    (tmp_path / theirs).write_text("mine")
    with pytest.raises(FileExistsError, match="meshd did not make"):
        bootstrap.switch(tmp_path / "env", made(tmp_path / "env"))
    assert (tmp_path / theirs).read_text() == "mine"


def test_on_windows_the_command_of_another_installation_stays(tmp_path, monkeypatch):
    monkeypatch.setattr(bootstrap, "_WINDOWS", True)
    monkeypatch.setenv("XDG_BIN_HOME", str(tmp_path / "bin"))
    program = tmp_path / "meshd.exe"
    for version in (b"1", b"2"):
        program.write_bytes(rb"MZ#!C:\Users\x\meshd-envs\%b\Scripts\python.exe" % version)
        assert "stays" not in bootstrap.expose(program)
        assert (tmp_path / "bin/meshd.exe").read_bytes() == program.read_bytes()
    (tmp_path / "bin/meshd.exe").write_bytes(rb"MZ#!C:\Users\x\pipx\venvs\meshd\Scripts\python.exe")
    assert "stays" in bootstrap.expose(program)
    assert b"pipx" in (tmp_path / "bin/meshd.exe").read_bytes()
