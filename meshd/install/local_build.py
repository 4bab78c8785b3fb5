"""Packs a build of llama.cpp that is on this device into an archive, which is then installed like a release.

meshd runs a copy, so that a later rebuild or package upgrade cannot replace a checked library with an unchecked one.
Failures raise InstallFailed or OSError.
"""

from __future__ import annotations

import gzip
import io
import mmap
import re
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine.location import LOAD_ORDER_FILE
from meshd.install.archives import LIBRARIES_WITH_DATA
from meshd.install.bootstrap import InstallFailed, architecture

# These folders hold libllama in an archive, a CMake build tree, a checkout or a package manager's prefix.
_LLAMA_FOLDERS: Final = (
    *("", "bin/", "bin/Release/", "build/bin/", "build/bin/Release/", "llama-*/"),
    *("lib64/", "lib/", "lib/llama/", "lib/{arch}-*/", "lib/{arch}-*/llama/", "Library/bin/"),
)
# These folders, relative to that of libllama, hold ggml. Debian and Homebrew package it separately.
_GGML_FOLDERS: Final = (".", "..", "../../../../opt/ggml/lib")
# These folders, relative to that of ggml, hold its backends.
_BACKEND_FOLDERS: Final = ("", "ggml/", "ggml/backends*/", "../libexec/", "../bin/")
_OWN_LIBRARY: Final = re.compile(
    r"(?P<prefix>(lib)?)(?P<part>llama|mtmd|ggml|ggml-[\w-]+(\.\d_\d)?)(\.[\w.-]+?)??(?P<suffix>\.so|\.dylib|\.dll)(\.\d+)*"
)
_NAME_END: Final = re.compile(rb"\.(so(\.\d+)*|dylib|dll)(?=\0)")
_MAX_NAME_BYTES: Final = 100


def pack(folder: Path, archive: Path) -> list[str]:
    """Write the build in or below ``folder`` to ``archive``, and return the names of its files.

    The same build always gives the same archive.
    """
    patterns = [place.format(arch=architecture()) for place in _LLAMA_FOLDERS]
    llama = _find("llama", (folder.glob(f"{pattern}*llama.*") for pattern in patterns))
    if llama is None:
        raise InstallFailed(f"{folder} has no shared library of llama.cpp; build it with -DBUILD_SHARED_LIBS=ON")
    home = llama.resolve().parent
    ggml = _find("ggml", ((home / place).glob("*ggml.*") for place in _GGML_FOLDERS))
    if ggml is None:
        raise InstallFailed(f"{home} has llama.cpp, but not ggml's shared libraries")
    ggml_home = ggml.resolve().parent
    build = _Build((home, ggml_home, *_cuda_folders(home)))
    build.add(llama)
    load_order = [name for name in build.files if _part_of(name)]
    for path in filter(None, (ggml, _find("mtmd", [home.glob("*mtmd.*")]), *_backends(ggml_home))):
        build.add(path)
    build.files |= {path.name: path for path in sorted(ggml_home.glob("*.metal*"))}
    build.write(archive, load_order)
    return list(build.files)


def _cuda_folders(home: Path) -> list[Path]:
    """Return the folders into which a release's separate archive of CUDA's runtime unpacks, this release's first."""
    found = [*home.glob("cudart-llama*/"), *home.parent.glob("cudart-llama*/")]
    return sorted(found, key=lambda folder: (f"{home.name}-" not in folder.name, folder))


def _data_files(library: Path) -> dict[str, Path]:
    """Return the data files that a library reads, by their paths relative to its folder."""
    name = library.name.removeprefix("lib").partition(".")[0]
    if name not in LIBRARIES_WITH_DATA:
        return {}
    home = library.parent if (library.parent / name).is_dir() else library.resolve().parent
    paths = sorted((home / name / "library").rglob("*"))
    return {path.relative_to(home).as_posix(): path for path in paths if path.is_file()}


def _part_of(name: str) -> str:
    """Return the part of llama.cpp that a file holds, such as "ggml-base", or "" for any other file."""
    found = _OWN_LIBRARY.fullmatch(name)
    return found["part"] if found else ""


def _find(part: str, listings: Iterable[Iterable[Path]]) -> Path | None:
    """Return a library from the first listing that has it. A build tree keeps old versions under longer names."""
    for listing in listings:
        if found := [path for path in listing if _part_of(path.name) == part and path.is_file()]:
            return max(found, key=lambda path: (-len(path.name), path.name))
    return None


def _backends(ggml_home: Path) -> Iterator[Path | None]:
    """Yield the libraries of the backends, which ggml may load at run time instead of linking to them."""
    for pattern in _BACKEND_FOLDERS:
        paths = list(ggml_home.glob(f"{pattern}*ggml-*"))
        parts = sorted({_part_of(path.name) for path in paths} - {""})
        yield from (_find(part, [paths]) for part in parts)
        if any(part.startswith("ggml-cpu") for part in parts):
            return


def _named_libraries(path: Path) -> list[str]:
    """Return the libraries that a binary names. ELF, Mach-O and PE all store them as C strings, as does a `dlopen` call."""
    if not path.stat().st_size:
        raise InstallFailed(f"{path} is empty")
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        ends = [found.end() for found in _NAME_END.finditer(data)]
        texts = [data[max(end - _MAX_NAME_BYTES, 0) : end] for end in ends]
    return sorted({re.split(rb"[^\w.+-]", text)[-1].decode() for text in texts})


class _Build:
    """The files of a build, each after its dependencies, which are looked up in ``folders``."""

    def __init__(self, folders: tuple[Path, ...]) -> None:
        self._folders = folders
        # The system's own libraries, such as libc and GPU drivers, must not be copied.
        self._private_folders = [folder for folder in folders if not any(folder.glob("libc.*so*"))]
        self._stored_as: dict[str, str] = {}
        self.files: dict[str, Path] = {}

    def add(self, path: Path) -> None:
        """Add a library with its dependencies. All names of one library lead to one file, so that it is loaded once."""
        own = _OWN_LIBRARY.fullmatch(path.name)
        stored = "".join(own.group("prefix", "part", "suffix")) if own else path.resolve().name
        is_known = stored in self._stored_as.values()
        self._stored_as[path.name] = stored
        if is_known:
            return
        for name in _named_libraries(path):
            folders = self._folders if _part_of(name) else self._private_folders
            if dependency := next((folder / name for folder in folders if (folder / name).is_file()), None):
                self.add(dependency)
        self.files[stored] = path
        self.files |= _data_files(path)

    def write(self, archive: Path, load_order: list[str]) -> None:
        """Write the files as a compressed tar without times or owners."""
        order = "\n".join(load_order).encode()
        with gzip.GzipFile(archive, "wb", compresslevel=1, mtime=0) as out, tarfile.open(fileobj=out, mode="w") as tar:
            tar.addfile(_member(LOAD_ORDER_FILE, len(order)), io.BytesIO(order))
            for name, path in self.files.items():
                with path.open("rb") as file:
                    tar.addfile(_member(name, path.stat().st_size), file)
            for name in sorted(self._stored_as.keys() - self.files.keys()):
                link = _member(name, 0)
                link.type = tarfile.SYMTYPE
                link.linkname = self._stored_as[name]
                tar.addfile(link)


def _member(name: str, size: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.size = size
    return member
