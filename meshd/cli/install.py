"""``meshd install | uninstall``: add an engine to this installation, or remove all of it."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from meshd.cli.shared import background
from meshd.cli.shared.common import StateDir, state_dir, warn
from meshd.cli.shared.restart import restart
from meshd.config import Config
from meshd.errors import LocalError, MeshdError, UsageError
from meshd.install.bootstrap import ENGINE_CHOICES, OFFER_VARIABLE, RESTART_VARIABLE, InstallFailed
from meshd.install.services.choice import choose
from meshd.system.deletion import size_of
from meshd.vocabulary import MB

if TYPE_CHECKING:
    from meshd.install.engines import InstalledEngine

# At most this many peers are asked for an engine, because one behind a firewall takes almost a minute to time out.
_MAX_PEER_SOURCES: Final = 4
_SYNONYMS: Final = {"llama": "gguf", "llama.cpp": "gguf", "llama-cpp": "gguf"}


def install(
    engine: Annotated[
        str | None,
        typer.Argument(help="gguf, torch, torch-pypi or auto. Default: the best llama.cpp for this device."),
    ] = None,
    state: StateDir = None,
    restarts: Annotated[
        bool,
        typer.Option(
            "--restart/--no-restart", envvar=RESTART_VARIABLE, show_envvar=False, help="Restart this device's node."
        ),
    ] = True,
    llama: Annotated[
        str | None,
        typer.Option(
            metavar="RELEASE|FOLDER|pinned",
            help="Use another llama.cpp: an official release such as v1.1.0 or b12700, or the build in a folder.",
        ),
    ] = None,
) -> None:
    """Install an engine, and restart this device's node if it runs.

    gguf (llama.cpp) runs quantised models. It is prebuilt, and compiled only if no build can be downloaded.
    torch (built for CPUs) runs safetensors models. torch-pypi is PyPI's torch, on Linux with 3 GB of CUDA.
    auto installs whichever is quickest: a prebuilt llama.cpp, else torch."""
    choice = None if engine is None else _SYNONYMS.get(engine.lower(), engine.lower())
    if choice not in (*ENGINE_CHOICES, None):
        raise UsageError(f"{engine!r} is not one of {', '.join(ENGINE_CHOICES)}; to download a model, use `meshd pull`")
    if llama is not None:
        _check_llama(llama, choice)
    make_state_dir(state)
    # --insecure-lan is safe here, because this only reads the settings and opens no port.
    added = add_engine(choice, background.settings(state_dir(state), ["--insecure-lan"]), llama)
    if added.how and restarts and (node := background.find(state_dir(state))):
        with node.client() as client:
            restart(client, anew=True)  # The installer may have created a new Python environment.
    elif llama:
        typer.echo("a node that is already running switches to this llama.cpp with `meshd restart`", err=True)
    if added.engine == "gguf":
        typer.echo(f"gguf is installed: llama.cpp {added.how or 'was here already'}")
    else:
        typer.echo(f"{choice if choice == 'torch-pypi' else 'torch'} is installed")
        if choice in (None, "auto"):
            typer.echo(
                "GGUF models are smaller and faster; `meshd install gguf` adds llama.cpp, which runs them", err=True
            )


def _check_llama(given: str, engine: str | None) -> None:
    """Raise UsageError unless ``given`` is a valid value of ``--llama``."""
    from meshd.install.llama_choice import PINNED
    from meshd.install.release_hashes import is_release

    if engine not in ("gguf", None):
        raise UsageError(f"--llama goes with gguf, not with {engine}")
    is_folder = os.path.isdir(os.path.expanduser(given))  # noqa: PTH111, PTH112 - Unlike pathlib, os.path never raises here.
    if not (given == PINNED.name or is_release(given) or is_folder):
        raise UsageError(f"--llama: {given!r} is not a release (such as v1.1.0 or b12700), a folder, or `pinned`")


def make_state_dir(given: Path | None = None) -> None:
    """Create the state folder, so that `meshd.toml` can be added before the first start. The installer also calls this."""
    with suppress(OSError):  # The node reports an unusable folder when it starts.
        state_dir(given).mkdir(mode=0o700, parents=True, exist_ok=True)


def add_engine(choice: str | None, settings: Config, llama: str | None = None) -> InstalledEngine:
    """Install an engine, with progress on stderr. Raises LocalError."""
    from meshd.inference.engines import forget_installed
    from meshd.install.engines import LlamaSources, install_engine
    from meshd.install.upgrade import consent

    sources = LlamaSources.of(settings, os.environ.get(OFFER_VARIABLE))
    # An invite does not prove that its node is one of those in `upgrades_from`.
    allows_upgrades = consent.is_given(settings) and not settings.upgrades_from
    sources = replace(sources, neighbours=_peer_urls(settings.state), allows_upgrades=allows_upgrades)
    with reported():
        added = install_engine(choice, sources, llama)
    forget_installed()
    return added


def _peer_urls(state: Path) -> tuple[str, ...]:
    """Return the URLs of a few live peers, starting with those that run llama.cpp."""
    room = background.peers(state)
    alive = [peer for peer in (room.peers if room else ()) if peer.is_alive]
    alive.sort(key=lambda peer: peer.engine != "llama")
    return tuple(f"http://{peer.http_address}" for peer in alive if peer.http)[:_MAX_PEER_SOURCES]


@contextmanager
def reported() -> Iterator[None]:
    """Re-raise InstallFailed as LocalError, because `meshd.install` cannot import meshd's errors."""
    try:
        yield
    except InstallFailed as error:
        raise LocalError(str(error)) from None


def uninstall(state: StateDir = None) -> None:
    """Stop this device's node and remove meshd. Models and keys stay in the state folder."""
    from meshd.install.removal import remove, require_own

    folder = state_dir(state)
    with reported():
        require_own()
        _refuse_a_service(state)
        background.stop(folder)
        _delete_downloads(folder)
        leftovers = list(_leftovers(folder))  # This imports modules, so it must run before they are deleted.
        removed = remove()
    typer.echo(f"removed {', '.join(map(str, removed))}")
    for line in leftovers:
        typer.echo(line)


def _leftovers(state: Path) -> Iterator[str]:
    """Yield a line for each folder that stays after an uninstall, with its size."""
    from meshd.inference.llama_engine.kernels.build import cache_folder

    for what, folder in (("models and keys", state), ("the cached compiler and kernels", cache_folder())):
        if folder.exists():
            yield f"{what} stay ({_size_text(folder)}); to delete them too: rm -r {shlex.quote(str(folder))}"
    with suppress(MeshdError):  # `_delete_downloads` has already reported unreadable settings.
        store = background.store(state).root.resolve()
        if store.exists() and not store.is_relative_to(state.resolve()):
            yield f"the models in {store} stay ({_size_text(store)})"
    python = Path(sys.base_prefix)
    if python.parent.match("uv/python"):
        yield f"the Python in {python} stays ({_size_text(python)}), because other programs may use it"


def _size_text(folder: Path) -> str:
    try:
        return f"{-(-size_of(folder.rglob('*')) // MB)} MB"
    except OSError as error:
        return f"size unknown: {error.strerror}"


def _delete_downloads(state: Path) -> None:
    """Delete unfinished model downloads, which the user could no longer list once meshd is uninstalled.

    If the model store cannot be modified, a warning is printed and the uninstall continues.
    """
    try:
        store = background.store(state)
        if freed_bytes := sum(map(store.downloads.delete, store.downloads.all())):
            typer.echo(f"deleted {-(-freed_bytes // MB)} MB of unfinished downloads")
        store.sweep()
    except MeshdError as error:
        warn(f"unfinished downloads could not be deleted: {error.message}; they still take disk space")


def _refuse_a_service(state: Path | None) -> None:
    for flag in (" --user", ""):
        if choose(per_user=bool(flag), state=state).file.exists():
            raise LocalError(f"meshd starts at boot here: run `meshd service uninstall{flag}` first")
