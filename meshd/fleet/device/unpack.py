"""Installs already resolved wheels by unzipping them, because pip would dominate the run time on small devices."""

from __future__ import annotations

import re
import shlex
import sysconfig
import zipfile
import zlib
from collections.abc import Iterable
from pathlib import Path

from meshd.fleet.device import places
from meshd.install.bootstrap import InstallFailed

# This is the source of the `meshd` launcher script.
_MAIN = 'import sys\nfrom meshd.cli import main\nif __name__ == "__main__":\n    sys.exit(main())\n'


def install(place: Path, wheels: Iterable[Path]) -> None:
    """Unpack wheels into the environment at ``place``, and write its `meshd` command. Raises InstallFailed, OSError."""
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(place)}))
    for wheel in wheels:
        try:
            _unpack(wheel, site)
        except (zipfile.BadZipFile, zlib.error) as error:
            raise InstallFailed(f"{wheel.name} is damaged ({error}); delete it from the fleet's wheels") from None
    python = shlex.quote(str(place / "bin/python"))
    # A shebang cannot hold a quoted or long path. In that case the script starts under sh, with a line that sh runs to
    # launch Python and that Python ignores as a string literal.
    head = python if python[0] == "/" and len(python) < 125 else f'/bin/sh\n"""exec" {python} "$0" "$@"\n"""'
    places.write_whole(place / "bin/meshd", f"#!{head}\n{_MAIN}", 0o755)


def _unpack(wheel: Path, site: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.infolist():
            member.filename = re.sub(r"^[^/]+\.data/(purelib|platlib)/(?=.)", "", member.filename)
            if not re.match(r"[^/]+\.data/", member.filename):  # Skip scripts, headers and manual pages.
                path = archive.extract(member, site)
                if member.external_attr >> 16 & 0o111:
                    Path(path).chmod(0o755)
