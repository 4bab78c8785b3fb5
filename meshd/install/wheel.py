"""Packs installed packages, mainly meshd itself, into wheels without a checkout, build tool or network.

The result is reproducible: the same files give the same bytes, so a published hash stays valid after a restart.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import io
import re
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from importlib import metadata
from pathlib import Path
from typing import Final

from meshd import __version__
from meshd.errors import LocalError
from meshd.inference.llama_engine.kernels import build
from meshd.install.build_order import COMMIT_TIME_FILE, commit_time, parse_commit_time


def file_name(package: str, version: str) -> str:
    """Return the file name for a wheel that meshd packs from an installed package."""
    return f"{package}-{version}-py3-none-any.whl"


WHEEL_NAME: Final = file_name("meshd", __version__)
# A node serves its wheel under each of these names, because the manuals of earlier releases give theirs as a URL.
SERVED_NAMES: Final = (WHEEL_NAME, file_name("meshd", "0.2.0"), file_name("meshd", "0.1.0"))

_PACKAGE: Final = Path(__file__).resolve().parent.parent
_INFO: Final = f"meshd-{__version__}.dist-info"
_TAGS: Final = "Wheel-Version: 1.0\nGenerator: meshd\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
# Only files with these suffixes are packed into meshd's wheel. Nodes serve the wheel without authentication, so it must
# not include stray logs or backups from a checkout.
_SUFFIXES: Final = frozenset(
    {".py", ".typed", ".c", ".h", ".cmake", ".txt", ".html", ".css", ".js", ".svg", ".sh", ".toml"}
)


def own_wheel() -> bytes:
    """Pack the running meshd into a wheel, and return its bytes. Raises LocalError.

    Only the kernels that shipped with this meshd are included. Kernels compiled later would change the wheel's hash.
    """
    try:
        return pack(
            _INFO, dict(_package_files()) | _metadata_files() | _kernel_files(map(build.installed, build.TARGETS))
        )
    except metadata.PackageNotFoundError:
        raise LocalError("this meshd is not installed, so it has no wheel; in its checkout: pip install -e .") from None
    except OSError as error:
        raise LocalError(f"the files of this meshd cannot be read ({error}); install it again") from error


def with_kernels(wheel: bytes, targets: Iterable[build.Target]) -> bytes:
    """Return ``wheel`` with the locally available kernel libraries of ``targets`` added. Raises OSError."""
    with zipfile.ZipFile(io.BytesIO(wheel)) as archive:
        files = {name: archive.read(name) for name in archive.namelist() if name != f"{_INFO}/RECORD"}
    present = {name.rpartition("/")[2] for name in files}
    more = _kernel_files(build.find(target) for target in targets if target.file not in present)
    return pack(_INFO, files | more) if more else wheel


def _kernel_files(libraries: Iterable[Path | None]) -> dict[str, bytes]:
    return {f"{build.IN_WHEEL}/{path.name}": path.read_bytes() for path in libraries if path}


@functools.cache
def own_build() -> str:
    """Return the hash of this meshd's files, as they were at the first call. Raises OSError.

    Compiled kernels are excluded, because they differ between devices.
    """
    return build_hash(_package_files())


@functools.cache
def own_commit_time() -> int:
    """Return the Unix time of this meshd's commit as it was at the first call, or 0 if it is unknown."""
    try:
        return parse_commit_time((_PACKAGE.parent / _INFO / COMMIT_TIME_FILE).read_text("ascii", errors="replace"))
    except OSError:
        return commit_time(_PACKAGE.parent)


def build_hash(files: Iterable[tuple[str, bytes]]) -> str:
    """Hash a wheel's files, given in name order. The wheel's own bytes would vary with the zlib version."""
    total = hashlib.sha256()
    for name, data in files:
        total.update(f"{name}\0{_digest(data)}\n".encode())
    return total.hexdigest()


def _package_files() -> Iterator[tuple[str, bytes]]:
    names = (path.relative_to(_PACKAGE.parent).as_posix() for path in _PACKAGE.rglob("*") if path.suffix in _SUFFIXES)
    return ((name, (_PACKAGE.parent / name).read_bytes()) for name in sorted(names) if "/." not in name)


def _distributions(package: str) -> Iterator[metadata.Distribution]:
    """Yield the installations of a package. A checkout's egg-info or an interrupted installation has no METADATA."""
    return (each for each in metadata.distributions(name=package) if each.read_text("METADATA"))


def _metadata_files() -> dict[str, bytes]:
    installed = next(_distributions("meshd"), None)
    if installed is None:
        raise metadata.PackageNotFoundError
    texts = {name: installed.read_text(name) for name in ("METADATA", "entry_points.txt", "licenses/LICENSE")}
    # An editable install's metadata may have an outdated version.
    texts["METADATA"] = re.sub(r"(?m)^Version: .*", f"Version: {__version__}", texts["METADATA"] or "", count=1)
    texts[COMMIT_TIME_FILE] = str(own_commit_time())
    return {f"{_INFO}/{name}": text.encode() for name, text in texts.items() if text}


def installed_versions(package: str) -> list[str]:
    """Return the versions of a package on the import path, leaving out any whose installation was interrupted."""
    return [each.version for each in _distributions(package)]


def installed_wheel(package: str, module: str) -> bytes:
    """Return the wheel of another installed package, without its headers and tools. Raises OSError, PackageNotFoundError."""
    found = metadata.distribution(package)
    info = f"{package}-{found.version}.dist-info"
    own = (f"{module}/", f"{info}/METADATA", f"{info}/licenses/")
    kept = (file for file in found.files or () if file.as_posix().startswith(own) and file.suffix != ".pyc")
    return pack(info, {file.as_posix(): file.read_binary() for file in sorted(kept)})


def pack(info: str, files: Mapping[str, bytes]) -> bytes:
    """Return a wheel of ``files``, whose metadata are in the folder ``info``."""
    files = {**files, f"{info}/WHEEL": _TAGS.encode()}
    record = "".join(f"{name},sha256={_digest(data)},{len(data)}\n" for name, data in files.items())
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, data in {**files, f"{info}/RECORD": f"{record}{info}/RECORD,,\n".encode()}.items():
            entry = zipfile.ZipInfo(name)  # The default date of 1980 keeps the wheel reproducible.
            # Mark the entry as a regular Unix file on every platform.
            entry.create_system, entry.external_attr = 3, 0o100644 << 16
            archive.writestr(entry, data, zipfile.ZIP_DEFLATED)
    return packed.getvalue()


def _digest(data: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
