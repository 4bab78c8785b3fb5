"""A fresh Debian whose owner is not root. It has wget and zsh, and an old Python or none.

uv is the real one. Its install script is a stand-in, and the Python that it downloads is conda-forge's.
"""

import json
import shlex
import shutil
import tarfile
import zipfile

from meshd.install import bootstrap
from tests.devices.machines.devices import CHROOT, IDLE, KERNEL_FOLDERS, Foreign
from tests.devices.supplies import conda, debian, package_index
from tests.devices.supplies.cache import cached, run
from tests.install.pythons import program

PACKAGES = ("zsh", "wget", "ca-certificates")
OWNER = "1000:1000"


@cached
def _old_python(folder, python):
    """A layer with a Python that has neither pip nor venv."""
    lacking = shutil.ignore_patterns("site-packages", "ensurepip", "venv", "include", "share")
    shutil.copytree(python / "python", folder / "opt/python", symlinks=True, ignore=lacking)
    (folder / "usr/bin").mkdir(parents=True)
    (folder / "usr/bin/python3").symlink_to("/opt/python/bin/python3")


@cached
def _downloads(folder, python, uv_wheel):
    with tarfile.open(folder / "python.tar.gz", "w:gz", compresslevel=1) as tar:
        tar.add(python / "python", "python")
    with zipfile.ZipFile(uv_wheel) as wheel:
        (folder / "uv").write_bytes(wheel.read(f"uv-{bootstrap.UV_VERSION}.data/scripts/uv"))


def debian_13(python=None):
    """Return the layers of a Debian on which the tests' llama.cpp loads."""
    root = debian.installed_root(*PACKAGES)
    return (_old_python(conda.python(python)), root) if python else (root,)


def debian_11():
    """Return the layers of the Debian whose own Python is 3.9."""
    return (debian.installed_root("python3", *PACKAGES, release="bullseye"),)


class Fresh(Foreign):
    home = "home/ada"
    program = (f"/{home}/.local/bin/meshd",)

    def __init__(self, name, layers):
        super().__init__(name)
        self.layers = layers
        self.wheels = [
            *package_index.wheels("x86_64", python=bootstrap.FETCHED_PYTHON),
            *package_index.installers_wheels(),
        ]
        self._python = conda.python(bootstrap.FETCHED_PYTHON)
        self._downloads = _downloads(self._python, next(each for each in self.wheels if each.name.startswith("uv-")))

    def use_web(self, folder, url):
        self._web = folder / self.name
        site = f"{url}/{self.name}"
        uv = '"$UV_UNMANAGED_INSTALL/uv"'
        program(self._web / bootstrap.UV_SCRIPT.removeprefix("https://"), f"wget -qO {uv} {site}/uv && chmod +x {uv}")
        program(self.disk / "usr/local/bin/wget", f'exec /usr/bin/wget $(echo "$@" | sed s,https:/,{site},)')
        (self._web / "uv").symlink_to(self._downloads / "uv")
        (self._web / "pythons.json").write_text(json.dumps(self._list_of_pythons(f"{site}/python.tar.gz")))
        self.variables = {"UV_PYTHON_DOWNLOADS_JSON_URL": f"{site}/pythons.json"}

    def _list_of_pythons(self, url):
        version = run(self._python / "python/bin/python3", "-V").split()[1]
        numbers = dict(zip(("major", "minor", "patch"), map(int, version.split(".")), strict=True))
        build = {"name": "cpython", "arch": {"family": "x86_64"}, "os": "linux", "libc": "gnu", "url": url}
        return {f"cpython-{version}-linux-x86_64-gnu": build | numbers}

    def publish_python(self):
        """Let uv's download succeed from now on."""
        (self._web / "python.tar.gz").symlink_to(self._downloads / "python.tar.gz")

    def _boot(self):
        self.write("etc/passwd", f"root:x:0:0::/root:/bin/sh\nada:x:{OWNER}::/{self.home}:/bin/bash\n")
        mount, variables = self._mount()
        init = shlex.quote(f"{KERNEL_FOLDERS}; chown -R {OWNER} root/{self.home}; {IDLE}")
        return f"{mount} exec unshare --pid --fork --kill-child sh -ec {init}", variables

    def _as_owner(self):
        variables = {
            "HOME": f"/{self.home}",
            "PATH": "/usr/local/bin:/usr/bin:/bin",
            "LANG": "C.UTF-8",
            **self.variables,
        }
        settings = (f"{name}={value}" for name, value in variables.items())
        return ["env", "-i", *settings, CHROOT, f"--userspec={OWNER}", self.folder / "root"]

    def paste(self, shell, line):
        """Type a line into a new interactive shell in the home folder. Return its exit status and output."""
        return self.attempt("sh", "-c", 'cd; printf "%s\\n" "$1" | SHELL=/bin/$0 $0 -i', shell, line)
