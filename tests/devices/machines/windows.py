"""A Windows laptop: Windows' own Python and C runtime under Wine. Its owner's name has a space and two other scripts."""

from pathlib import Path

from tests.devices.machines.devices import Foreign
from tests.devices.supplies import conda, debian, libraries, package_index
from tests.devices.supplies.cache import cached, run

OWNER = "Zoë Иванова 李"
WINE = "/usr/lib/wine/wine64"
PREFIX = "wine"
VARIABLES = {
    "WINEPREFIX": f"/{PREFIX}",
    "WINELOADER": WINE,
    "WINEDEBUG": "-all",
    "WINEDLLOVERRIDES": "ucrtbase=n,b;mscoree,mshtml=",  # Microsoft's C runtime; no downloads of Mono and Gecko
    "USER": OWNER,
    "HOME": "/root",
    "XDG_RUNTIME_DIR": "/tmp",
    "LANG": "C.UTF-8",
}


@cached
def _windows_python(folder, version):
    conda.create(folder / PREFIX / "drive_c/Python", "win-64", f"python={version}")


@cached
def _drive(folder, root, variables):
    """A layer with Windows' folders and registry, which Wine makes at its first start."""
    settings = [f"{name}={value}" for name, value in {**variables, "WINEPREFIX": folder / PREFIX}.items()]
    script = f"{WINE} wineboot --init && /usr/lib/wine/wineserver --wait"
    run("unshare", "--net", *debian.within(root, *settings, "sh", "-c", script))


class Windows(Foreign):
    home = f"{PREFIX}/drive_c/users/{OWNER}"
    state_in_home = "AppData/Local/meshd"
    pip_conf = "AppData/Roaming/pip/pip.ini"
    python = (WINE, r"C:\Python\python.exe")
    program = (WINE, rf"C:\users\{OWNER}\.local\bin\meshd.exe")

    def __init__(self):
        super().__init__("windows", VARIABLES)
        root = debian.installed_root("wine", "wine64")
        self.layers = (_windows_python(package_index.PYTHON), _drive(root, VARIABLES), root)
        self.wheels = package_index.wheels("windows")
        self.archive = libraries.archive(libraries.WINDOWS)

    def _boot(self):
        self.write(
            f"{PREFIX}/drive_c/Python/Lib/sitecustomize.py",
            Path(__file__).with_name("wine_sitecustomize.py").read_text(),
        )
        return super()._boot()
