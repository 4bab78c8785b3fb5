"""The installer, which creates a virtual environment for meshd and puts the ``meshd`` command on the PATH.

Running it again repairs or upgrades the installation. An invite's install command runs this file directly from the
wheel, so it imports only the standard library. It needs neither pip nor ensurepip, which Debian packages separately. It
also runs under Python 3.8, so that it can find or download a newer Python.
"""

from __future__ import annotations

import argparse
import base64
import configparser
import contextlib
import csv
import errno
import hashlib
import http.client
import importlib
import io
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import textwrap
import threading
import time
import urllib.error
import urllib.request
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final
from urllib.parse import unquote, urljoin, urlsplit

if TYPE_CHECKING:
    import socket
    import ssl
    from types import ModuleType

ENGINE_CHOICES: Final = ("auto", "gguf", "torch", "torch-pypi")
PIP_WHEEL: Final = "pip-25.2-py3-none-any.whl"
PIP_SHA256: Final = "6d67a2b4e7f14d8b31b8b52648866fa717f45a1eb70e83002f4331d07e953717"
# This index has CPU-only builds. PyPI's torch for Linux pulls in 3 GB of CUDA libraries.
TORCH_INDEX: Final = "https://download.pytorch.org/whl/cpu"
# A progress line is printed at this interval during a long installation step.
PROGRESS_S: Final = 10.0
# A running command's ``watch`` callback is called at this interval.
WATCH_S: Final = 1.0
# Precompiling is skipped, because only a small fraction of the modules of torch and transformers is ever imported.
PIP_INSTALL: Final = ("install", "--no-compile", "--prefer-binary")
# pip is killed after this long. The limit is generous, as a single-board computer may have to compile packages.
PIP_TIMEOUT_S: Final = 4 * 3600.0
# A marker file of this name in the engines folder stops nodes from installing an engine automatically.
NO_AUTO_INSTALL_FILE: Final = "none"
# The installer passes these options to `meshd install` as environment variables, because an older meshd would reject an
# unknown flag.
OFFER_VARIABLE: Final = "MESHD_INVITE_OFFER"
RESTART_VARIABLE: Final = "MESHD_INSTALL_RESTARTS"
OFFER_PATH: Final = "/llama"  # An inviting node serves its llama.cpp build at this URL path.

# This file enables bytecode caching, and is written into every virtual environment that meshd creates.
_BYTECODE_FILE: Final = "meshd-bytecode.pth"
_CHOSEN_LLAMA: Final = "meshd_engines/chosen"  # This folder of site-packages is `location.CHOSEN`.
# Clearing an environment fails if a running process writes bytecode into it meanwhile, so it is tried this often.
_VENV_ATTEMPTS: Final = 3
# The installer reads at most this many bytes of a file that it downloads itself.
_MAX_DOWNLOAD: Final = 1 << 25
_WINDOWS: Final = os.name == "nt"
_BLOCKED_BY_POLICY: Final = 4551  # Windows returns this error code when a policy blocks a program.
# meshd is installed under this name in the user's data folder.
_INSTALLATION: Final = "meshd-env"
_LN: Final = shutil.which("ln") or "/bin/ln"
_INDEX_HINT: Final = "check the network, or name a mirror of PyPI in PIP_INDEX_URL"


class InstallFailed(Exception):
    """An installation failed. The message is one line with the cause and the remedy."""


class PackageMissing(InstallFailed):
    """pip cannot get a package, because the index lacks it or is unreachable."""


def note(text: str) -> None:
    """Write a line of progress."""
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()


def output_of(*command: str | Path) -> str | None:
    """Run a short command and return its output, or None if it fails."""
    try:
        return subprocess.check_output(command, stderr=subprocess.DEVNULL, timeout=60).decode(errors="replace").strip()
    except (OSError, subprocess.SubprocessError):
        return None


def is_termux() -> bool:
    """Return whether this is Termux on Android."""
    return "com.termux" in os.environ.get("PREFIX", "")


def architecture() -> str:
    """Return the architecture of this Python, using Linux's names.

    uname is not enough: it reports the kernel's architecture, and 32-bit Raspberry Pi OS runs a 64-bit kernel.
    """
    kernel = platform.machine().lower()
    kernel = {"amd64": "x86_64", "arm64": "aarch64"}.get(kernel, kernel)
    narrow = {"aarch64": "armv7l", "armv8l": "armv7l", "x86_64": "i686"}
    return kernel if sys.maxsize > 1 << 32 else narrow.get(kernel, kernel)


# --- pip --------------------------------------------------------------------------------------------------------------
# The installer uses pip rather than uv, because pip honours the device's pip.conf (mirrors, piwheels) and runs on every
# platform.


def pip(
    python: Path | Sequence[str | Path],
    failure: str,
    words: Sequence[str | Path],
    *,
    progress: bool = True,
    env: Mapping[str, str] | None = None,
    watch: Callable[[int], None] = lambda _pid: None,
) -> str:
    """Run pip with the arguments ``words`` and return its output.

    ``python`` is an interpreter, or a complete command that runs pip. ``watch`` is called periodically with pip's
    process id, and may kill it and raise. Raises InstallFailed with ``failure`` and the cause.
    """
    # Without -Xutf8, Python on Windows writes to pipes in the local code page, and pip crashes on paths outside it.
    runner = [python, "-I", "-Xutf8", "-m", "pip"] if isinstance(python, Path) else python
    command = [*_as_32_bit(), *map(str, (*runner, "--no-input", "--disable-pip-version-check", *words))]
    variables = {**(_termux_variables() if is_termux() else {}), **os.environ, **(env or {})}
    began = time.monotonic()
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=variables
    ) as process:
        # A thread reads the output, because on Windows `communicate` returns nothing until the process exits.
        pieces: list[bytes] = []
        reader = threading.Thread(target=_collect, args=(process.stdout, pieces), daemon=True)
        reader.start()
        interval_s = min(WATCH_S, PROGRESS_S)
        next_note_s = PROGRESS_S
        reader.join(interval_s)
        while reader.is_alive():
            watch(process.pid)
            passed_s = time.monotonic() - began
            if passed_s > PIP_TIMEOUT_S:
                process.kill()
                raise InstallFailed(f"{failure}: pip has not ended after {PIP_TIMEOUT_S / 3600:g} hours")
            if progress and passed_s >= next_note_s:
                next_note_s = passed_s + PROGRESS_S
                note(f"  {passed_s:.0f} s: {pip_step(b''.join(pieces).decode(errors='replace'))}")
            reader.join(interval_s)
    output = b"".join(pieces).decode(errors="replace")
    if process.returncode:
        kind = PackageMissing if _missing_package(output) else InstallFailed
        raise kind(f"{failure}: {pip_problem(output)}")
    return output


def _collect(pipe: IO[bytes], pieces: list[bytes]) -> None:
    with contextlib.suppress(OSError, ValueError):  # The pipe is closed if the command is interrupted.
        while piece := os.read(pipe.fileno(), 1 << 16):
            pieces.append(piece)


def _as_32_bit() -> list[str]:
    """Return the command prefix ``linux32`` for a 32-bit Python on a 64-bit kernel, or an empty list.

    pip selects dependencies by the kernel's architecture, so it would otherwise require packages that have no 32-bit
    wheel.
    """
    linux32 = shutil.which("linux32") if sys.maxsize < 1 << 32 and "64" in platform.machine() else None
    return [linux32] if linux32 else []


def _termux_variables() -> dict[str, str]:
    """Return the environment variables that Rust packages need to compile on Android.

    The package tokenizers needs the phone's own API level.
    """
    level = str(sysconfig.get_config_var("ANDROID_API_LEVEL") or 24)
    phone = output_of("getprop", "ro.build.version.sdk") or level
    return {"ANDROID_API_LEVEL": level, "CXXFLAGS": f"-D__ANDROID_MIN_SDK_VERSION__={phone}"}


def pip_install(python: Path, what: str, arguments: Sequence[str], **variables: str) -> bool:
    """Run ``pip install``. Return whether it changed anything. Raises InstallFailed."""
    note(f"installing {what}")
    words = [*PIP_INSTALL, *arguments]
    output = pip(python, f"{what} cannot be installed", words, env=variables)
    # With PIP_QUIET there is no output, so assume that something changed.
    return not output or "Successfully installed" in output


def pip_step(output: str) -> str:
    """Return the most recent step in pip's output, ignoring warnings and progress bars."""
    steps = re.findall(
        r"^ *((?:Collecting|Downloading|Processing|Building|Installing|\[\d+/\d+\]) .+)", output, re.MULTILINE
    )
    if "Retrying (" in output.strip().rpartition("\n")[2]:
        return "waiting for the package index"
    if steps and (compiled := re.match(r"\[(\d+)/(\d+)\]", steps[-1])):
        return f"compiled {compiled[1]} of {compiled[2]} files"
    return textwrap.shorten(steps[-1], 70, placeholder=" ...") if steps else "pip is working"


def _missing_package(output: str) -> str:
    """Return the requirement that pip did not find, or ""."""
    found = re.search(r"No matching distribution found for ([^\s;]{1,200})", output)
    return found[1] if found else ""


def pip_problem(output: str) -> str:
    """Return the cause of a failed ``pip install`` and a remedy, given its output."""
    if "No space left" in output:
        return "the disk is full; free 2 GB, also in the temporary folder (TMPDIR)"
    missing = _missing_package(output)
    if "Retrying (" in output:
        needed = f"{missing} is needed, and " if missing else ""
        return f"{needed}the package index does not answer; {_INDEX_HINT}"
    if missing:
        return f"pip finds no {missing} for this device; add it to your wheels, or name another index in PIP_INDEX_URL"
    if "Long Path" in output:
        return "its paths are too long for Windows; switch on long paths (LongPathsEnabled in the registry)"
    if "Killed signal terminated" in output:
        return "the compiler ran out of memory; set CMAKE_BUILD_PARALLEL_LEVEL=1, or add swap"
    # When pip crashes, it prints "ERROR: Exception:" and a traceback, whose last exception is the cause.
    crashes = re.findall(r"^ .*\n([\w.]+(?::.*)?)\r?$", output.partition("ERROR: Exception:")[2], re.MULTILINE)
    errors = re.findall(r"^\s*error: (?!.*for help visit)(.+)", output, re.IGNORECASE | re.MULTILINE)
    causes = crashes or errors or ["pip failed"]
    return f"{causes[-1].strip()[:300]}; with PIP_LOG=FILE, pip writes the details there"


def ensure_pip(python: Path) -> None:
    """Install pip into a virtual environment that lacks it. Raises InstallFailed."""
    if output_of(python, "-Ic", "import pip") is not None:
        return
    site, library = (
        output_of(python, "-I", "-Xutf8", "-c", f"import sysconfig; print(sysconfig.get_path({name!r}))")
        for name in ("purelib", "stdlib")
    )
    if not site or not library:
        raise InstallFailed(f"{python} does not run; remove {python.parents[1]} and try again")
    bundled = next(Path(library).glob("ensurepip/_bundled/pip-*.whl"), None)
    with zipfile.ZipFile(bundled or io.BytesIO(download_pip())) as wheel:
        wheel.extractall(site)


def pip_settings(python: Path | None = None) -> dict[str, str]:
    """Read the options of ``pip install`` from config files and environment variables, without running pip.

    The keys are the long option names. If ``python`` is given, the config file of its virtual environment is read too.
    Raises InstallFailed.
    """
    sections: dict[str, dict[str, str]] = {"global": {}, "install": {}}
    for file in _pip_files(python):
        parser = configparser.RawConfigParser()
        try:
            parser.read(file)
        except (configparser.Error, UnicodeError) as error:
            raise InstallFailed(
                f"pip's settings in {file} cannot be read ({type(error).__name__}); correct them"
            ) from None
        for name in filter(parser.has_section, sections):
            sections[name].update(parser.items(name))
    variables = {name[4:]: value for name, value in os.environ.items() if name.startswith("PIP_")}
    given = [*sections["global"].items(), *sections["install"].items(), *variables.items()]
    return {name.lower().replace("_", "-").lstrip("-"): value for name, value in given if value}


def _pip_files(python: Path | None) -> list[Path]:
    """Return the paths of pip's config files, as pip documents them. A later file overrides an earlier one."""
    home = Path.home()
    shared = [
        *(Path(each, "pip") for each in (os.environ.get("XDG_CONFIG_DIRS") or "/etc/xdg").split(":")),
        Path("/etc"),
    ]
    own = [home / ".pip", Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config", "pip")]
    if _WINDOWS:
        shared = [Path(os.environ.get("PROGRAMDATA", "C:/ProgramData"), "pip")]
        own = [home / "pip", Path(os.environ.get("APPDATA", home), "pip")]
    elif platform.system() == "Darwin":
        shared = [Path("/Library/Application Support/pip")]
        own.append(home / "Library/Application Support/pip")
    named = os.environ.get("PIP_CONFIG_FILE")
    if named == os.devnull:
        return []
    if named and Path(named).exists():
        own = []
    folders = [*shared, *own, *(python.parents[1:2] if python else ())]
    return [
        *(folder / ("pip.ini" if _WINDOWS else "pip.conf") for folder in folders),
        *([Path(named)] if named else []),
    ]


def trusted_certificates(settings: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context that trusts the system's CAs and those in pip's ``settings``. Raises OSError."""
    import ssl  # noqa: PLC0415 - Some Pythons are built without it.

    context = ssl.create_default_context()
    # Python's ssl module cannot read the macOS keychain.
    if sys.platform == "darwin" and (truststore := _library_of_pip("truststore")):
        context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if certifi := _library_of_pip("certifi"):  # Some Python builds and systems have no CA certificates.
        context.load_verify_locations(certifi.where())
    bundle = settings.get("cert") or os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    if bundle and Path(bundle).expanduser().is_dir():
        context.load_verify_locations(capath=Path(bundle).expanduser())
    elif bundle:
        context.load_verify_locations(Path(bundle).expanduser())
    return context


def _library_of_pip(name: str) -> ModuleType | None:
    """Import a library, falling back to pip's vendored copy. Return None if neither exists."""
    for module in (name, f"pip._vendor.{name}"):
        with contextlib.suppress(ImportError):
            return importlib.import_module(module)
    return None


def address_of(project: str, file: str, python: Path | None = None) -> str:
    """Find the URL of a project's file in the indexes that pip is configured to use. Raises InstallFailed."""
    settings = pip_settings(python)
    places = settings.get("find-links", "").split()
    if settings.get("no-index", "no").lower() in ("no", "n", "false", "f", "off", "0"):
        indexes = [settings.get("index-url", "https://pypi.org/simple"), *settings.get("extra-index-url", "").split()]
        places += [f"{index.rstrip('/')}/{project}/" for index in indexes]
    failure = InstallFailed(f"the package index has no {file}; {_INDEX_HINT}")
    for place in places:
        try:
            if address := _address_at(place, file):
                return address
        except InstallFailed as failed:
            failure = failed
    raise failure


def _address_at(place: str, file: str) -> str | None:
    """Return the URL of ``file`` in ``place``, which is a local folder or a package index page; None if it is absent."""
    if not place.startswith(("http://", "https://")):
        local = urllib.request.url2pathname(urlsplit(place).path) if place.startswith("file:") else place
        path = Path(local).expanduser().absolute()
        if (path / file).is_file():
            return (path / file).as_uri()
        page = path / "index.html" if path.is_dir() else path
        if not page.is_file():
            return None
        place = page.as_uri()
    link = re.search(rf'href="([^"#]*{re.escape(file)})["#]', _download(place).decode(errors="replace"))
    return urljoin(place, link[1]) if link else None


def download_pip() -> bytes:
    """Return `PIP_WHEEL` from the package index. Raises InstallFailed."""
    return _pinned_wheel("pip", PIP_WHEEL, PIP_SHA256)


def _pinned_wheel(project: str, file: str, sha256: str) -> bytes:
    wheel = _download(address_of(project, file))
    if hashlib.sha256(wheel).hexdigest() != sha256:
        raise InstallFailed(f"the package index has no intact {file}; {_INDEX_HINT}")
    return wheel


def _download(url: str) -> bytes:
    """Download a URL using pip's proxy and certificates, and any credentials in the URL."""
    import ssl  # noqa: PLC0415 - Some Pythons are built without it.

    settings = pip_settings()
    parts = urlsplit(url)
    login, _, host = parts.netloc.rpartition("@")
    try:
        request = urllib.request.Request(url.replace(parts.netloc, host, 1))  # noqa: S310 - The user configured this package index.
        if login:
            pair = unquote(login if ":" in login else f"{login}:")
            request.add_unredirected_header("Authorization", f"Basic {base64.b64encode(pair.encode()).decode()}")
        context = trusted_certificates(settings)
        if {host, parts.hostname} & set(settings.get("trusted-host", "").split()):
            # Skipping TLS verification is safe here, because the file's hash is still checked.
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        proxies = dict.fromkeys(("http", "https"), settings["proxy"]) if "proxy" in settings else None
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler(proxies), urllib.request.HTTPSHandler(context=context)
        )
        with opener.open(request, timeout=30) as response:
            return bytes(response.read(_MAX_DOWNLOAD))
    except (OSError, ValueError, http.client.HTTPException) as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()
        reason = str(getattr(error, "reason", type(error).__name__))
        remedy = "install ca-certificates and check the date" if "CERTIFICATE" in reason else _INDEX_HINT
        raise InstallFailed(f"nothing can be fetched from {parts.hostname or url} ({reason}); {remedy}") from None


# --- Python -----------------------------------------------------------------------------------------------------------
# Many systems ship a Python that is too old for meshd. The installer looks for a newer one, or downloads one with uv,
# which needs no root.

UV_VERSION: Final = "0.13.15"
# The installer downloads this version of Python if the device has no suitable one.
FETCHED_PYTHON: Final = "3.15"
_PYTHON_DOWNLOAD_TIMEOUT_S: Final = 3600.0
_PYTHON_MINOR_VERSIONS: Final = range(15, 10, -1)
# Homebrew, python.org and MacPorts install Python in these folders.
_MAC_FOLDERS: Final = ("/opt/homebrew/bin", "/usr/local/bin", "/opt/local/bin")
UV_SCRIPT: Final = f"https://astral.sh/uv/{UV_VERSION}/install.sh"
_PYTHON_BY_UV: Final = (
    f"sh -c 'curl -fsSL {UV_SCRIPT} || wget -O- {UV_SCRIPT}' | sh && ~/.local/bin/uv python install {FETCHED_PYTHON}"
)
_OS_RELEASE: Final = "/etc/os-release"
# The default python3 of these Debian and Ubuntu releases is too old. Each maps to the apt package of a newer Python, or
# to None if it has none.
_APT_PYTHONS: Final = {"jammy": "python3.11", "bullseye": None, "focal": None}
# These apt packages are needed to compile Python. The command below downloads the unmodified python.org source from
# Debian's server, so it needs access to no other host.
_PYTHON_BUILD_PACKAGES: Final = (
    "g++ make xz-utils ca-certificates"
    " libssl-dev libffi-dev zlib1g-dev libbz2-dev liblzma-dev libsqlite3-dev libreadline-dev"
)
_PYTHON_BY_COMPILER: Final = (
    '(cd "$(mktemp -d)" && /usr/lib/apt/apt-helper download-file'
    " http://deb.debian.org/debian/pool/main/p/python3.13/python3.13_3.13.5.orig.tar.xz python.tar.xz"
    " SHA256:93e583f243454e6e9e4588ca2c2662206ad961659863277afcdb96801647d640 && tar xf python.tar.xz --strip-components=1"
    ' && ./configure -q --prefix="$HOME/.local" --disable-test-modules && make -sj2 && make -s altinstall)'
)
PYTHON_BY_WINGET: Final = f"winget install -e --id Python.Python.{FETCHED_PYTHON}"
# Each entry is the platform tag and SHA-256 of a uv wheel. The Linux wheels do not depend on a C library.
_UV_WHEELS: Final = {
    ("Linux", "x86_64"): ("musllinux_1_1_x86_64", "cbcd4a8fac06e9877de0351aca0dc0a5960cbf4fb56a4033cdc294ffa5e63a18"),
    ("Linux", "aarch64"): (
        "manylinux2014_aarch64.manylinux_2_17_aarch64.musllinux_1_1_aarch64",
        "90cdd39dec3db716a6cfcc3b90747c380c47ec5b5996f3c68df472f58ec34e77",
    ),
    ("Linux", "armv7l"): (
        "manylinux2014_armv7l.manylinux_2_17_armv7l.musllinux_1_1_armv7l",
        "804740c0892c27476cc68577be22cc59f3d99ebf492321c3b4335fef656856d1",
    ),
    ("Darwin", "x86_64"): ("macosx_10_12_x86_64", "c3ca48aa0e7c8a9af3af6317f4e9c7be139df337a0bb3c6259512cc650f18680"),
    ("Darwin", "aarch64"): ("macosx_11_0_arm64", "ad07db18d9b73584fdd080232756121175c8444f09a1c2198c5652f5ff28a796"),
    ("Windows", "x86_64"): ("win_amd64", "6183584b554ee33119f58fde4fb7b30bbabc31515a8b4f6bcc7933dc9810c97b"),
    ("Windows", "aarch64"): ("win_arm64", "cc51dc81a84f4213d005ba6f81e024da00b7e9ef9730c7f839c357b65ab8f9f1"),
}


def is_under_rosetta() -> bool:
    """Return whether this is an Intel Python on Apple silicon, which cannot load llama.cpp's Metal build."""
    is_for_intel_mac = (platform.system(), architecture()) == ("Darwin", "x86_64")
    return is_for_intel_mac and output_of("/usr/sbin/sysctl", "-n", "sysctl.proc_translated") == "1"


def suitable_python() -> str:
    """Return a Python that can run meshd, downloading one with uv if none is installed. Raises InstallFailed."""
    apple_silicon = (platform.system(), architecture()) == ("Darwin", "aarch64") or is_under_rosetta()
    machine = "arm64" if apple_silicon else None
    if found := _find_python(machine):
        return found
    lack = f"this device has no Python 3.11 or newer{' for Apple silicon' if apple_silicon else ''}"
    note(f"{lack}; fetching Python {FETCHED_PYTHON} with uv into {_uv_pythons()}")
    try:
        _fetch_python(f"cpython-{FETCHED_PYTHON}-macos-aarch64-none" if apple_silicon else FETCHED_PYTHON)
    except (InstallFailed, OSError, subprocess.TimeoutExpired) as error:
        note(f"no Python can be fetched: {error}")
    if found := _find_python(machine):
        return found
    remedy = f"run this, and then the installer again: {_python_command()}"
    if apple_silicon and (for_intel := _find_python(None)):
        note(f"{for_intel} runs under Rosetta, so meshd will be slow and have no GPU; {remedy}")
        return for_intel
    raise InstallFailed(f"{lack}; {remedy}")


def _find_python(machine: str | None) -> str | None:
    """Return the first Python 3.11+ that has the venv module and, if given, the architecture ``machine``."""
    probe = "import os, sys, venv; assert sys.version_info >= (3, 11); print(os.path.realpath(sys.executable))"
    for candidate in _pythons():
        found = output_of(candidate, "-I", "-Xutf8", "-c", probe)
        if found and (machine is None or _machine_of(found) == machine):
            return found
    return None


def _machine_of(python: str | Path) -> str | None:
    return output_of(python, "-Ic", "import platform; print(platform.machine())")


def _pythons() -> Iterator[str | Path]:
    """Yield candidate interpreters: the running one, then common install locations, newest version first.

    Many of these locations are not on the PATH.
    """
    yield os.path.realpath(sys.executable)
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    for minor in _PYTHON_MINOR_VERSIONS:
        name = f"python3.{minor}"
        yield name
        yield Path.home() / ".local/bin" / name
        if platform.system() == "Darwin":
            yield from (Path(folder, name) for folder in _MAC_FOLDERS)
        if platform.system() == "Windows":
            local = Path(os.environ.get("LOCALAPPDATA") or Path.home())
            for folder in (local / "Programs/Python", Path(os.environ.get("PROGRAMFILES", "C:/Program Files"))):
                yield from sorted(folder.glob(f"Python3{minor}*/python.exe"))
            yield from local.glob(f"Python/pythoncore-3.{minor}-*/python.exe")
        for folder in (*_uv_pythons().glob(f"cpython-3.{minor}.*"), *pyenv.glob(f"versions/3.{minor}.*[0-9]")):
            if "+" not in folder.name:  # A "+" marks a build variant, for which packages have no wheels.
                yield folder / ("python.exe" if _WINDOWS else f"bin/{name}")


def _uv_pythons() -> Path:
    """Return the folder in which uv keeps its Pythons."""
    data = os.environ.get("APPDATA" if _WINDOWS else "XDG_DATA_HOME") or Path.home() / ".local/share"
    return Path(os.environ.get("UV_PYTHON_INSTALL_DIR") or Path(data, "uv/python"))


def _fetch_python(request: str) -> None:
    """Install a Python with uv, using pip's proxy and certificates. Nothing outside uv's folder is changed."""
    settings = pip_settings()
    of_pip = {"HTTPS_PROXY": settings.get("proxy"), "SSL_CERT_FILE": settings.get("cert")}
    variables = {
        **{name: value for name, value in of_pip.items() if value},
        **os.environ,
        "UV_PYTHON_INSTALL_DIR": str(_uv_pythons()),
        "UV_PYTHON_INSTALL_BIN": "0",
        "UV_PYTHON_INSTALL_REGISTRY": "0",
    }
    # Work next to the installation, because the system's temporary folder may be mounted noexec.
    beside = environment().parent
    beside.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="meshd-uv-", dir=beside) as scratch:
        uv = shutil.which("uv") or _download_uv(scratch)
        if subprocess.call([uv, "python", "install", request], env=variables, timeout=_PYTHON_DOWNLOAD_TIMEOUT_S):
            raise InstallFailed("uv has failed; check the network, or name a mirror in UV_PYTHON_INSTALL_MIRROR")


def _download_uv(folder: str) -> str:
    """Download uv from the package index into ``folder`` and return the path of its executable.

    This avoids pip, which may not run under an old Python.
    """
    pinned = _UV_WHEELS.get((platform.system(), architecture()))
    if pinned is None:
        raise InstallFailed(f"meshd knows no uv for {platform.system()} on {architecture()}")
    tag, sha256 = pinned
    with zipfile.ZipFile(io.BytesIO(_pinned_wheel("uv", f"uv-{UV_VERSION}-py3-none-{tag}.whl", sha256))) as wheel:
        program = wheel.extract(f"uv-{UV_VERSION}.data/scripts/{'uv.exe' if _WINDOWS else 'uv'}", folder)
    Path(program).chmod(0o700)
    return program


def _python_command() -> str:
    """Return a shell command that installs a suitable Python, from a system package if there is one."""
    if platform.system() == "Windows":
        return PYTHON_BY_WINGET
    if platform.system() == "Darwin":
        return _python_command_of_a_mac()
    if is_termux():
        return "pkg upgrade python"
    sudo = "" if output_of("id", "-u") == "0" else "sudo "
    if shutil.which("apt-get"):
        apt = f"{sudo}apt-get update && {sudo}apt-get install -y"
        package = _python_of_apt()
        return f"{apt} {package}" if package else f"{apt} {_PYTHON_BUILD_PACKAGES} && {_PYTHON_BY_COMPILER}"
    for manager, package in (("dnf", "python3.12"), ("zypper", "python311")):
        if shutil.which(manager):
            return f"{sudo}{manager} install -y {package}"
    return _PYTHON_BY_UV


def _python_of_apt() -> str | None:
    """Return the name of an apt package with a suitable Python, or None.

    A fresh system has no package lists yet, so the fallback is to choose by the release's codename.
    """
    packages = (output_of("apt-cache", "pkgnames", "python3.") or "").split()
    listed = (f"python3.{minor}" for minor in _PYTHON_MINOR_VERSIONS if f"python3.{minor}" in packages)
    release = output_of("sh", "-c", '. "$0" && echo "${UBUNTU_CODENAME:-$VERSION_CODENAME}"', _OS_RELEASE)
    return next(listed, _APT_PYTHONS.get(release or "", "python3"))


def _python_command_of_a_mac() -> str:
    if is_under_rosetta():  # python.org's build is a universal binary, and would also start under Rosetta.
        return _PYTHON_BY_UV
    native_brew = "/opt/homebrew/bin/brew" if architecture() == "aarch64" else "/usr/local/bin/brew"
    if shutil.which("brew") == native_brew:
        return f"brew install python@{FETCHED_PYTHON}"
    package = "python-3.15.0-macos11.pkg"
    return f"curl -fO https://www.python.org/ftp/python/3.15.0/{package} && open {package}"


# --- environments -----------------------------------------------------------------------------------------------------
# An installation is a symlink, such as ``meshd-env``, to one of the virtual environments in ``meshd-envs``. An upgrade
# builds a new environment there and switches the symlink with one rename. A failed upgrade therefore changes nothing,
# and a running node keeps its files.


def environment() -> Path:
    """Return the path of the symlink to meshd's active virtual environment.

    The symlink is next to the state folder, not inside it, so either can be deleted without the other.
    """
    data = os.environ.get("LOCALAPPDATA" if _WINDOWS else "XDG_DATA_HOME")
    equipped = Path.home() / ".meshd" / "env"  # Earlier versions of mass-equip installed here.
    return (
        equipped if not data and equipped.is_symlink() else Path(data or Path.home() / ".local/share") / _INSTALLATION
    )


def environments(link: Path) -> Path:
    """Return the folder that holds all virtual environments of the installation at ``link``."""
    return link.with_name(f"{link.name}s")


def lasting(program: Path) -> Path:
    """Return a program's path through the installation's symlink, which stays valid after an upgrade."""
    folder = program.parent.parent.parent
    link = folder.parent / folder.name[:-1]
    return program_in(link, program.stem) if folder.name.endswith("envs") and link.exists() else program


def program_in(folder: Path, name: str) -> Path:
    """Return the path of a program in an environment."""
    return folder / (f"Scripts/{name}.exe" if _WINDOWS else f"bin/{name}")


def _program(name: str) -> Path:
    return program_in(environment(), name)


def new_place(link: Path) -> Path:
    """Return an unused path for a new virtual environment."""
    return environments(link) / f"{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(2).hex()}"


def switch(link: Path, place: Path) -> None:
    """Point the symlink at the environment ``place``, and delete the others except the previous one. Raises OSError."""
    before, fresh = set_aside(link), link.with_name(f".{link.name}.new")
    # On Windows, symlinks need a privilege, so a junction is used. A junction cannot be replaced atomically.
    if sys.platform == "win32":
        import _winapi  # noqa: PLC0415

        if os.path.lexists(link):
            link.rmdir()
        _winapi.CreateJunction(str(place), str(link))
    else:
        fresh.unlink(missing_ok=True)
        fresh.symlink_to(place)
        fresh.replace(link)
    delete_others(link, place.name, before.name)


def set_aside(link: Path) -> Path:
    """Return the environment that the installation's symlink points to.

    If a real folder is in the symlink's place, as older installers leave it, move it to the other environments first.
    """
    is_link = link.resolve() != link.parent.resolve() / link.name  # This test also detects a Windows junction.
    if is_link or not link.exists():
        return link.resolve()
    if link.name != _INSTALLATION or not link.is_dir():
        raise FileExistsError(errno.EEXIST, f"meshd did not make {link}, and needs that name; move it away")
    environments(link).mkdir(exist_ok=True)
    moved = new_place(link)
    link.rename(moved)
    return moved


def own_environments(link: Path) -> list[Path]:
    """Return the installation's environment folders that meshd created or that are empty."""

    def is_own(folder: Path) -> bool:
        # Either of these files shows that meshd created the environment. mass-equip writes complete.json.
        marks = [folder / "complete.json", *(site / _BYTECODE_FILE for site in sites(folder))]
        return any(map(os.path.exists, marks)) or (os.access(folder, os.R_OK) and not any(folder.iterdir()))

    return [each for each in environments(link).glob("*") if each.is_dir() and not each.is_symlink() and is_own(each)]


def delete_others(link: Path, *kept: str) -> None:
    """Delete the installation's virtual environments, except those named in ``kept``.

    An environment that a running process uses is kept too, because a node starts its workers from there.
    """
    running = _command_lines()
    if running is None:
        return
    for other in own_environments(link):
        is_in_use = any(os.path.normcase(f"{path}{os.sep}") in running for path in (other, other.resolve()))
        if other.name not in kept and not is_in_use:
            shutil.rmtree(other, ignore_errors=True)


def _command_lines(proc: Path = Path("/proc")) -> str | None:
    """Return the command lines of all processes as one string, or None if they cannot be listed."""
    if _WINDOWS:
        script = "[Console]::OutputEncoding = [Text.Encoding]::UTF8; (Get-CimInstance Win32_Process).CommandLine"
        listed = output_of("powershell", "-NoProfile", "-Command", script)
        return listed and os.path.normcase(listed)
    found = b""
    for words in proc.glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            found += words.read_bytes()
    if found:
        return os.fsdecode(found)
    return _command_lines_of_a_mac() if platform.system() == "Darwin" else output_of("ps", "-Aww", "-o", "args=")


def _command_lines_of_a_mac() -> str | None:
    """Return the command lines and environment variables of all processes on macOS.

    Homebrew's and python.org's Python replace their own path with that of a Python.app, and keep the original only in a
    variable. The result is None if a meshd process's variables are hidden, for example because another user runs it.
    """
    listed = output_of("ps", "-AEww", "-o", "args=")
    ours = re.findall(r"/Python\.app/.* -m meshd\b.*", listed or "")
    return listed if all("__PYVENV_LAUNCHER__=" in line for line in ours) else None


def _hard_link(old: str, new: str) -> None:
    try:
        os.link(old, new)
    except (OSError, AttributeError):  # Android has no hard links.
        shutil.copy2(old, new)


def share_packages(source: Path, place: Path) -> None:
    """Hard-link every package but meshd into a new environment. That takes no space and keeps their bytecode."""
    for site in sites(source):
        # The folder is missing if the two Python versions differ.
        if (own := place / site.relative_to(source)).exists():
            ours = shutil.ignore_patterns("meshd", "meshd-*")
            shutil.copytree(site, own, symlinks=True, ignore=ours, copy_function=_hard_link, dirs_exist_ok=True)


def share_chosen_llama(source: Path, place: Path) -> bool:
    """Hard-link the llama.cpp that was chosen with ``--llama`` into a new environment. Return whether that was needed."""
    old = [site / _CHOSEN_LLAMA for site in sites(source) if (site / _CHOSEN_LLAMA).exists()]
    new = [site / _CHOSEN_LLAMA for site in sites(place) if not (site / _CHOSEN_LLAMA).exists()]
    if old and new:
        shutil.copytree(old[0], new[0], symlinks=True, copy_function=_hard_link)
    return bool(old and new)


def keep_bytecode(folder: Path) -> None:
    """Make a virtual environment cache bytecode even if PYTHONDONTWRITEBYTECODE is set, as in many containers.

    Packages are installed without precompiling them, so every command would otherwise recompile all modules that it
    imports.
    """
    for site in sites(folder):
        (site / _BYTECODE_FILE).write_text("import sys; sys.dont_write_bytecode = False\n", encoding="ascii")


def make_environment(folder: Path, *, shared: bool, python: str | None = None) -> None:
    """Create an empty virtual environment with ``python``, by default the running interpreter.

    If ``shared`` is true, the environment can import the system's packages. Raises InstallFailed, OSError.
    """
    folder.mkdir(parents=True, exist_ok=True)
    flags = ["--clear", "--without-pip", *(["--system-site-packages"] if shared else [])]
    program = python or os.path.realpath(sys.executable)
    if all(output_of(program, "-Im", "venv", *flags, folder) is None for _ in range(_VENV_ATTEMPTS)):
        raise InstallFailed(f"no Python environment can be made in {folder}; is its disk full or read-only?")
    keep_bytecode(folder)


def is_whole(folder: Path) -> bool:
    """Return whether a folder is a working virtual environment in which no package file is missing.

    Both faults would otherwise go unnoticed: without ``pyvenv.cfg`` the interpreter acts as the system's Python, and
    pip does not detect missing files.
    """
    if output_of(program_in(folder, "python"), "-Ic", "import sys; assert sys.prefix != sys.base_prefix") is None:
        return False
    try:
        for package in (each for site in sites(folder) for each in site.glob("*.dist-info")):
            with (package / "RECORD").open(encoding="utf-8", newline="") as record:
                # Skip bytecode, which has no hash in RECORD, and scripts (paths with ../), which meshd does not need to
                # run.
                names = [row[0] for row in csv.reader(record) if row[1:2] != [""] and not row[0].startswith("..")]
            if not all((package.parent / name).exists() for name in names):
                return False
    except (OSError, ValueError, IndexError, csv.Error):
        return False
    return True


def sites(folder: Path) -> list[Path]:
    """Return an environment's site-packages folder in a list, which is empty if there is none."""
    return [*folder.glob("lib/*/site-packages"), *folder.glob("Lib/site-packages")]


def hold_engines(folder: Path, *, held: bool) -> None:
    """Disable or enable automatic engine installation in an environment (see `engines.why_not_by_itself`)."""
    for site in sites(folder):
        marker = site / "meshd_engines" / NO_AUTO_INSTALL_FILE
        if held:
            marker.parent.mkdir(exist_ok=True)
            marker.touch()
        else:
            marker.unlink(missing_ok=True)


def _compile_kernels(python: Path, source: str) -> None:
    """Compile a checkout's kernels for this device before running pip, which would hide progress and errors."""
    if os.path.isfile(os.path.join(source, "meshd/install/kernels.py")):  # noqa: PTH113, PTH118 - `source` may be a long URL.
        subprocess.call([python, "-Em", "meshd.install.kernels", "best"], cwd=source)


def install(source: str) -> Path:
    """Install meshd without an engine from a folder, a wheel or a wheel's URL. Return the executable's path."""
    if sys.maxsize < 1 << 32:
        note(
            f"this is a 32-bit system ({architecture()}): it has no torch, no prebuilt llama.cpp and no JSON "
            "schemas, and pip may have to compile; a 64-bit system is the better choice where the device can run "
            "one"
        )
    remote = "://" in source
    # Make a local path absolute, because pip would treat a plain name as a package on PyPI.
    source = source if remote else str(Path(source).absolute())
    direct = {}
    if remote:  # Bypass any internet proxy, which could not reach the inviting node.
        exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
        direct["no_proxy"] = f"{exempt},{urlsplit(source).hostname}".lstrip(",")
    link, place = environment(), new_place(environment())
    python = suitable_python()
    try:
        # On Termux, cryptography and numpy are system packages.
        make_environment(place, shared=is_termux(), python=python)
        if is_whole(link):
            # Reuse the installed packages only on the same architecture. A Mac may have moved from Rosetta to a native
            # Python.
            if _machine_of(_program("python")) == _machine_of(python):
                share_packages(link, place)
        elif link.exists():
            note(f"{link} is incomplete; recreating it")
        share_chosen_llama(link, place)
        ensure_pip(program_in(place, "python"))
        _compile_kernels(program_in(place, "python"), source)
        pip_install(program_in(place, "python"), f"meshd in {link}", [source], **direct)
    except BaseException:
        shutil.rmtree(place, ignore_errors=True)
        raise
    switch(link, place)
    return _program("meshd")


# --- the commands -----------------------------------------------------------------------------------------------------


def command_folders(*, for_all: bool = False) -> list[Path]:
    """Return the ``bin`` folders in which meshd's commands may be linked.

    The preferred folder comes first. Where possible, it is writable and already on the PATH.
    """
    own = Path.home() / ".local" / "bin"
    system = Path(os.environ.get("PREFIX", "/usr/local")) / "bin"  # Termux sets PREFIX.
    on_path = [Path(folder) for folder in os.get_exec_path()]
    shared = for_all or is_termux() or (own not in on_path and system in on_path and os.access(system, os.W_OK))
    chosen = [Path(named)] if (named := os.environ.get("XDG_BIN_HOME")) else []
    return [*chosen, *([system, own] if shared else [own, system]), *on_path]


def links_to(link: Path) -> list[Path]:
    """Return the ``meshd`` and ``mass-equip`` symlinks that point into an installation."""
    folders = dict.fromkeys(folder.resolve() for folder in command_folders())
    commands = (folder / name for folder in folders for name in ("meshd", "mass-equip"))
    return [each for each in commands if os.path.islink(each) and each.readlink().is_relative_to(link)]  # noqa: PTH114 - Unlike pathlib, os.path never raises here.


def expose(program: Path, *, for_all: bool = False, sudo: Sequence[str] = ()) -> str:
    """Put ``program`` on the PATH of this user or all users, without replacing another installation's command.

    ``sudo`` is the command prefix for a folder that is not writable. Return advice for the user if the command cannot
    be run by name yet, or "".
    """
    command = command_folders(for_all=for_all)[0] / program.name
    with contextlib.suppress(OSError):  # A failure is reported below.
        command.parent.mkdir(parents=True, exist_ok=True)
    if command.exists() and not _leads_to(command, program):
        return f"{command} is another installation and stays; this one is {program}"
    if _WINDOWS:  # Creating a symlink needs a privilege on Windows.
        shutil.copy(program, command)
    elif output_of(*(() if os.access(command.parent, os.W_OK) else sudo), _LN, "-sf", program, command) is None:
        return f"{command} cannot be written; this installation is {program}"
    if command.parent not in map(Path, os.get_exec_path()):
        return f"{command.parent} is not on your PATH yet; run this once: {_path_command(command.parent)}"
    first = Path(shutil.which(program.name) or command)
    return "" if first.samefile(command) else f"{first} comes first on your PATH; this installation is {command}"


def _leads_to(command: Path, program: Path) -> bool:
    """Whether a command on the PATH runs this installation's program.

    On Windows a command is a launcher, which holds the path of its environment's Python.
    """
    if _WINDOWS:
        return f"\\{_INSTALLATION}".encode() in command.read_bytes()
    return command.resolve() == program.resolve()


def _path_command(folder: Path) -> str:
    """Return a line for the user's shell that puts a folder on the PATH, in this terminal and in all later ones."""
    if _WINDOWS:
        first = "'" + str(folder).replace("'", "''") + ";'"
        kept = f"{first} + [Environment]::GetEnvironmentVariable('Path', 'User')"
        return f"$env:Path = {first} + $env:Path; [Environment]::SetEnvironmentVariable('Path', {kept}, 'User')"
    shell = Path(os.environ.get("SHELL", "")).name
    if shell == "fish":
        return f"fish_add_path {shlex.quote(str(folder))}"
    escaped = re.sub(r'([$`"\\])', r"\\\1", str(folder))
    export = f'export PATH="{escaped}:$PATH"'
    # The leading newline is needed if the startup file does not end with one.
    return f"{export}; printf '\\n%s\\n' {shlex.quote(export)} >> {shlex.quote(str(_startup_file(shell)))}"


def _startup_file(shell: str) -> Path:
    """Return the file that a shell reads in a new terminal."""
    if shell == "zsh":
        return Path(os.environ.get("ZDOTDIR") or Path.home(), ".zshrc")
    if shell != "bash":
        return Path.home() / ".profile"
    if platform.system() != "Darwin":
        return Path.home() / ".bashrc"
    # macOS starts login shells, which read only the first of these that exists.
    files = [Path.home() / name for name in (".bash_profile", ".bash_login", ".profile")]
    return next(filter(os.path.exists, files), files[0])


# --- an invite on the mesh port ---------------------------------------------------------------------------------------
# The inviting node is authenticated by a *pin*, the hash of the invite's certificate. The loader in `invites/link.py`
# performs the same check.


def pin_of(certificate: bytes) -> str:
    """Return the pin (a truncated SHA-256) of a DER-encoded certificate."""
    return hashlib.sha256(certificate).hexdigest()[:32]


def invite_host(pin: str) -> str:
    """Return the TLS server name (SNI) that makes the inviting node present the certificate with the hash ``pin``."""
    return f"{pin[:16]}.invite"


def pinned_context(pin: str) -> ssl.SSLContext:
    """Return a TLS context that always sends the invite's server name and accepts only the pinned certificate."""
    import ssl  # noqa: PLC0415 - Some Pythons are built without it.

    class Pinned(ssl.SSLContext):
        def wrap_socket(self, sock: socket.socket, *_flags: object, **_host: object) -> ssl.SSLSocket:
            secured = super().wrap_socket(sock, server_hostname=invite_host(pin))
            if pin_of(secured.getpeercert(binary_form=True) or b"") != pin:
                secured.close()
                raise ConnectionError("that is not the node that made this invite")
            return secured

    context = Pinned(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _install_pinned(url: str, pin: str) -> Path:
    """Download and install the wheel at ``url``, which ends with the wheel's SHA-256.

    pip cannot do the download, because it does not support certificate pinning.
    """
    parts = urlsplit(url)
    connection = http.client.HTTPSConnection(parts.netloc, timeout=30, context=pinned_context(pin))
    try:
        with contextlib.closing(connection):
            connection.request("GET", parts.path)
            wheel = connection.getresponse().read(_MAX_DOWNLOAD)
    except (OSError, http.client.HTTPException) as error:
        raise InstallFailed(f"meshd cannot be fetched from {parts.netloc} ({error}); paste the line again") from None
    if hashlib.sha256(wheel).hexdigest() != url[-64:]:
        raise InstallFailed(f"what has come from {parts.netloc} has a wrong hash; get a new invite")
    with tempfile.TemporaryDirectory(prefix="meshd-") as folder:
        file = Path(folder, Path(parts.path).name)
        file.write_bytes(wheel)
        return install(str(file))


# --- the installer ----------------------------------------------------------------------------------------------------


def _meshd_supporting(command: str) -> Path | None:
    """Return the path of an installed meshd that supports the subcommand ``command``, or None."""
    found = (Path(shutil.which("meshd") or _program("meshd")), _program("meshd"))
    return next((program for program in found if output_of(program, command, "--help")), None)


def _join_and_equip(program: Path, engine: str | None, join: Sequence[str], offer: str) -> tuple[int, bool]:
    """Join a room and install an engine, each only if requested.

    ``join`` holds the arguments of ``meshd join``, if any. If ``engine`` is None, the node later installs the engine
    that its room needs. Return the exit status, and whether installing the engine failed.
    """
    try:
        # The device joins the cluster first, because the invite may expire while an engine downloads. Automatic engine
        # installation is disabled meanwhile, so that the new node does not install one by itself.
        hold_engines(environment(), held=engine is not None)
        status = subprocess.call([program, "join", *join]) if join else 0
        if status or engine in (None, "none"):
            return status, False
        # A node that has just joined picks up its first engine without a restart.
        variables = {**os.environ, OFFER_VARIABLE: offer, RESTART_VARIABLE: str(not join)}
        status = subprocess.call([program, "install", str(engine)], env=variables)
    finally:
        hold_engines(environment(), held=engine == "none")
    return 0 if join else status, bool(status)


def _run(
    source: str, engine: str | None, link: str | None, library: str | None, answers: Sequence[str], *, pin: str | None
) -> int:
    if "://" in source and not link:  # Only an invite's install command passes a URL.
        raise InstallFailed("this line is cut off before --join; copy the whole line again")
    again = environment().exists()
    # A meshd without the `remote` command is too old to support certificate pins.
    present = _meshd_supporting("remote" if pin else "join") if link else None
    program = present or (_install_pinned(source, pin) if pin else install(source))
    ours = program.resolve() == _program("meshd").resolve()
    # mass-equip does not run on Windows.
    commands = [_program("meshd")] if _WINDOWS else [_program("meshd"), _program("mass-equip")]
    advice = "\n".join(dict.fromkeys(filter(None, map(expose, commands if ours else ()))))
    pinning = f"pin={pin}&" if pin else ""
    offer = urljoin(source, f"{OFFER_PATH}?{pinning}sha256={library}") if library else ""
    lacks_engine = False
    try:
        if ours or not link:
            status, lacks_engine = _join_and_equip(
                program, engine or (None if link else "auto"), [link, *answers] if link else [], offer
            )
        else:
            status = subprocess.call([program, "join", link, *answers])
        if status == 0 and not link:
            output_of(_program("python"), "-Ic", "from meshd.cli.install import make_state_dir; make_state_dir()")
            note(
                "meshd is installed; a running node switches to it with `meshd upgrade`"
                if again
                else "meshd is installed; next: meshd run"
            )
        elif status == 0 and lacks_engine:
            note("this device is in the room and takes requests; it holds layers once it has an engine")
        elif status == 0 and (doing := output_of(program, "doing")):  # An older meshd lacks this command.
            sys.stdout.write(f"{doing}\n")
            sys.stdout.flush()
    finally:  # Print the PATH advice last, even after Ctrl-C, because the user cannot run meshd without it.
        if advice:
            note(advice)
    return status


def _remedy_for(error: OSError) -> str:
    if getattr(error, "winerror", None) == _BLOCKED_BY_POLICY:
        return "meshd.exe is not signed: use WSL 2, or switch Smart App Control off in Windows Security"
    return f"{'LOCALAPPDATA' if _WINDOWS else 'XDG_DATA_HOME'} and XDG_BIN_HOME choose other folders"


def main(argv: Sequence[str]) -> int:
    """Run the installer and return its exit status."""
    parser = argparse.ArgumentParser(prog="python3 meshd/install", description="Install meshd for this user.")
    parser.add_argument("source", help=argparse.SUPPRESS)
    parser.add_argument(
        "--engine",
        choices=(*ENGINE_CHOICES, "none"),
        help="default: auto, which is llama.cpp where it can be had ready, else torch",
    )
    # The value is the hash of the manifest that describes the inviting node's llama.cpp build.
    parser.add_argument("--llama", metavar="SHA256", help=argparse.SUPPRESS)
    parser.add_argument("--pin", help=argparse.SUPPRESS)
    parser.add_argument("--join", metavar="LINK", help="join a room with the link of `meshd invite`")
    for switch_name, text in (
        ("at-boot", "start at every boot"),
        ("allow-upgrades", "let the room upgrade meshd here"),
    ):
        for flag in (f"--{switch_name}", f"--no-{switch_name}"):
            shown = argparse.SUPPRESS if "--no-" in flag else f"with --join: {text}, without asking"
            parser.add_argument(flag, dest="answers", action="append_const", const=flag, default=[], help=shown)
    given = parser.parse_args(argv)
    try:
        return _run(given.source, given.engine, given.join, given.llama, given.answers, pin=given.pin)
    except InstallFailed as error:
        note(f"meshd: {error}")
    except OSError as error:
        note(f"meshd: {error}; {_remedy_for(error)}")
    except KeyboardInterrupt:
        return 130
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
