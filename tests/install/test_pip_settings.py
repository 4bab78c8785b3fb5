"""What the installer fetches without pip comes from where pip would fetch it."""

import base64
import hashlib
import sys

import pytest

from meshd.install import bootstrap
from meshd.install.bootstrap import PIP_WHEEL, InstallFailed
from tests.install import mirror as mirrors
from tests.install.mirror import CLOSED, mirror

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the places of pip.conf are those of Linux")


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a pip.conf on a device whose index is the folder ``simple``."""
    for name in bootstrap.pip_settings():
        monkeypatch.delenv(f"PIP_{name.upper().replace('-', '_')}", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_DIRS", str(tmp_path / "xdg"))
    files = bootstrap._pip_files
    monkeypatch.setattr(
        bootstrap, "_pip_files", lambda python: [f for f in files(python) if f.is_relative_to(tmp_path)]
    )
    monkeypatch.setattr(bootstrap, "PIP_SHA256", hashlib.sha256(b"pip").hexdigest())
    (tmp_path / "simple/pip").mkdir(parents=True)
    (tmp_path / "simple/pip" / PIP_WHEEL).write_bytes(b"pip")

    def written(folder, text):
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        (tmp_path / folder / "pip.conf").write_text(text)

    return written


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        "[global]\nindex-url = {url}/simple",
        "[install]\nindex_url: {url}/simple/\n[global]\nindex-url = {closed}",
        "[global]\nindex-url = {closed}\nextra-index-url =\n  {url}/other\n  {url}/simple",
        "[global]\nindex-url = file://{folder}/simple",
        "[global]\nno-index = true\nfind-links = {folder}/simple/pip",
    ],
)
def test_pip_comes_from_the_index_in_pip_conf(write, tmp_path, settings):
    with mirror(tmp_path) as url:
        write(".config/pip", settings.format(url=url, closed=CLOSED, folder=tmp_path))
        assert bootstrap.download_pip() == b"pip"


def test_files_and_variables_override_each_other_as_in_pip(write, tmp_path, monkeypatch):
    for folder in ("xdg/pip", ".pip", ".config/pip", "env", "named"):
        write(folder, f"[global]\nindex-url = {folder}")
        if folder == "named":
            monkeypatch.setenv("PIP_CONFIG_FILE", str(tmp_path / "named/pip.conf"))
        assert bootstrap.pip_settings(tmp_path / "env/bin/python")["index-url"] == folder
    monkeypatch.setenv("PIP_INDEX_URL", "variable")
    assert bootstrap.pip_settings()["index-url"] == "variable"


@pytest.mark.slow
def test_a_login_is_sent_and_never_shown(write, tmp_path, monkeypatch):
    def get(self):
        if self.headers["Authorization"] == f"Basic {base64.b64encode(b'me:s@cret').decode()}":
            serve(self)
        else:
            self.send_error(401)

    serve = mirrors._Quiet.do_GET
    monkeypatch.setattr(mirrors._Quiet, "do_GET", get)
    with mirror(tmp_path) as url:
        write(".pip", f"[global]\nindex-url = {url.replace('//', '//me:s%40cret@')}/simple")
        assert bootstrap.download_pip() == b"pip"
        write(".pip", f"[global]\nindex-url = {url.replace('//', '//me:wrong@')}/simple")
        with pytest.raises(InstallFailed, match=r"from 127\.0\.0\.1 \(Unauthorized\)"):
            bootstrap.download_pip()


def test_a_damaged_pip_conf_is_named(write):
    write(".pip", "index-url = no section")
    with pytest.raises(InstallFailed, match=r"\.pip/pip\.conf cannot be read"):
        bootstrap.download_pip()


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_the_cause_of_a_crash_of_pip_is_told(end):
    lines = ["ERROR: Exception:", "Traceback (most recent call last):", '  File "x.py", line 1', "    os.utime(path)"]
    output = end.join([*lines, "PermissionError: [WinError 32] in use", "", "[notice] A new release of pip", ""])
    assert bootstrap.pip_problem(output).startswith("PermissionError: [WinError 32] in use; ")


def test_pip_can_print_a_path_that_the_code_page_lacks(tmp_path):
    """This Python writes Windows' code page unless it is told to write UTF-8."""
    python = tmp_path / "python"
    printing = "import sys; sys.flags.utf8_mode or sys.stdout.reconfigure(encoding='cp1252'); print(chr(0x674E))"
    python.write_text(f'#!/bin/sh\nexec "{sys.executable}" $(echo "$@" | sed "s/-m pip.*//") -c "{printing}"\n')
    python.chmod(0o755)
    assert bootstrap.pip(python, "it fails", [], env={"LC_ALL": "C.UTF-8"}) == "\u674e\n"
