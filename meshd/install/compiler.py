"""Downloads the Zig compiler for meshd's kernels and unpacks the required parts into the user's cache.

pip would unpack the whole wheel, which is twice the size, into the temporary folder, which may be in RAM. Failures
raise InstallFailed.
"""

from __future__ import annotations

import platform
import shutil
import sys
import zipfile
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine.kernels import build
from meshd.install.bootstrap import InstallFailed, address_of, architecture, note
from meshd.install.downloads import Downloads
from meshd.staging import staging_folder

REQUIREMENT: Final = f"ziglang=={build.COMPILER_VERSION}"
# Each entry is the platform tag and SHA-256 of a ziglang wheel. The Linux wheels do not depend on a C library.
WHEELS: Final = {
    ("Linux", "x86_64"): (
        "manylinux_2_12_x86_64.manylinux2010_x86_64.musllinux_1_1_x86_64",
        "806316453d1ede7174ed3fefb8e5348154629089c3bb5fe812dfd0e172fac130",
    ),
    ("Linux", "aarch64"): (
        "manylinux_2_17_aarch64.manylinux2014_aarch64.musllinux_1_1_aarch64",
        "edc0aa60ec964a4cf462d40f68d7de242ddf37fd9a80f2afaee6397059463230",
    ),
    ("Darwin", "x86_64"): ("macosx_12_0_x86_64", "47af4f85e3e59bd672126cc026d3a01b516cad24b9a9ea075abfe8532f4c6bc1"),
    ("Darwin", "aarch64"): ("macosx_12_0_arm64", "acae2a9ce67ed249ad68d42c21bc73b5f9d51a33ba5ea42f609f78683e8d9bb7"),
    ("Windows", "x86_64"): ("win_amd64", "ca80dc9c70dbdfdd9ee51d000de3501a95d33d9782ab9ab9b56f700484ebcd83"),
    ("Windows", "aarch64"): ("win_arm64", "a81ebfc61e1b7aa43a33add23f93b98954d757434f894eb21bd40b176b6688aa"),
}
# Only files with these path prefixes are unpacked from the compiler's wheel.
_NEEDED: Final = ("zig", "LICENSE", "lib/include/", "lib/std/", "lib/libc/darwin/", "lib/libc/mingw/")


def is_needed(name: str) -> bool:
    """Whether the kernels need this file of the compiler's wheel. Most of the others are the headers of C libraries."""
    return name.startswith(tuple(f"ziglang/{start}" for start in _NEEDED))


def own_wheel() -> tuple[str, str] | None:
    """Return the tag and the hash of the compiler's wheel for this device, if there is one."""
    return None if sys.platform == "android" else WHEELS.get((platform.system(), architecture()))


def fetch() -> None:
    """Download the compiler into the cache, unless it is already available."""
    if build.compiler() is not None:
        return
    if (pinned := own_wheel()) is None:
        raise InstallFailed(f"there is no compiler for {platform.system()} on {architecture()}")
    tag, sha256 = pinned
    folder = build.compiler_folder()
    note(f"fetching the compiler of meshd's kernels (about 100 MB) into {folder}")
    address = address_of("ziglang", f"ziglang-{build.COMPILER_VERSION}-py3-none-{tag}.whl", Path(sys.executable))
    wheel = Downloads(folder.parent).fetch(address, sha256)
    try:
        _unpack(wheel, folder)
        wheel.unlink(missing_ok=True)
    except OSError as error:
        if build.compiler() is None:  # The error is harmless if another process has just unpacked the compiler.
            raise InstallFailed(f"the compiler cannot be unpacked into {folder} ({error.strerror})") from None


def _unpack(wheel: Path, folder: Path) -> None:
    with staging_folder(folder.parent) as scratch, zipfile.ZipFile(wheel) as archive:
        archive.extractall(scratch, [name for name in archive.namelist() if is_needed(name)])
        unpacked = scratch / "ziglang"
        (unpacked / build.COMPILER_PROGRAM).chmod(0o755)
        if build.compiler() is None:
            shutil.rmtree(folder, ignore_errors=True)  # A cache cleaner may have left an incomplete folder.
            unpacked.rename(folder)
