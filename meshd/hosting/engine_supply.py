"""Installs missing engines while the node runs, and shares llama.cpp archives with peers.

Files are requested from peers by a hash that meshd or the device's owner has pinned, or that came with an upgrade which
the owner allows. Anything else is discarded, so no member can make another run its code.
The installation runs `meshd install` in a subprocess.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Annotated, ClassVar, Final

import trio
from msgspec import Meta

from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import BadFrame, MeshdError, NotFound, NotReady
from meshd.eventlog import EventLog
from meshd.inference.engines import EngineKind, engine_of, forget_installed
from meshd.install import chosen_llama, engines, llama
from meshd.install.bootstrap import OFFER_VARIABLE, InstallFailed
from meshd.install.downloads import CHUNK_BYTES, Downloads
from meshd.install.llama_choice import PINNED, LlamaChoice
from meshd.install.shell import kill_tree
from meshd.links.codec import Packed
from meshd.links.interface import Links, Message, Stream
from meshd.links.pacing import paced_pieces
from meshd.models.storage.store import LocalModel
from meshd.signals import Signal
from meshd.system.job_lines import JobLine
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.ticks import tick
from meshd.vocabulary import NodeId

# The node checks for missing engines at this interval.
POLL_S: Final = 1.0
# Sending or receiving one chunk of an archive may take this long.
PIECE_TIMEOUT_S: Final = 10.0
# Downloading one whole file from a peer may take this long.
FILE_TIMEOUT_S: Final = 1800.0
RETRY_S: Final = 60.0  # A failed installation is retried after this delay, which doubles after each further failure.
MAX_RETRY_S: Final = 6 * 3600.0
MAX_CONCURRENT_UPLOADS: Final = 2
_PIECE_KIND: Final = "engine.piece"


class ArchiveWanted(Packed, frozen=True):
    """A request for a file by its hash. The response is a stream of ``engine.piece`` messages with the file's bytes."""

    KIND: ClassVar[str] = "engine.archive"

    sha256: Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


def forbidden(config: Config) -> str:
    """Return the reason why this device may not install an engine automatically, or "" if it may."""
    if config.install_engine is False:
        return "its settings forbid that (install_engine)"
    if config.install_engine is None and config.offline:
        return "it is set to stay offline"
    return engines.why_not_by_itself()


def _downloads() -> Downloads:
    return llama.downloads()


class EngineSupply:
    """Installs the engines that this node's models need, and shares archives with peers.

    ``models`` returns the models found on this node. ``warnings`` describes what is being done about a missing engine.
    ``checked`` is emitted whenever an engine may have been installed.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        config: Config,
        models: Callable[[], Iterable[LocalModel | None]],
    ) -> None:
        self._roster, self._log, self._links = roster, log, links
        self._config, self._models = config, models
        self._sending = trio.CapacityLimiter(MAX_CONCURRENT_UPLOADS)
        self.warnings: tuple[str, ...] = ()
        self.checked: Signal[[]] = Signal()
        # This flag is true while an engine is being installed, even if another process is installing it.
        self.is_installing = False
        self._failure = ""  # This is the error message of the last installation.

    def obstacle(self) -> str:
        """Return the reason why a missing engine will not be installed automatically, or "" if it may be."""
        return "" if self.is_installing else forbidden(self._config) or self._failure

    async def run(self) -> None:
        """Install missing engines as models need them, until cancelled."""
        retry_at, pause_s = 0.0, RETRY_S
        while True:
            self.checked.emit()
            await tick(POLL_S)
            if self._lacking():
                if engines.is_being_added():
                    self.is_installing = True
                    self.warnings = ("an engine is being installed on this device",)
                    continue
                forget_installed()  # Another process may have installed the engine.
            self.is_installing = False
            if (kind := self._lacking()) is None:
                self.warnings, retry_at, pause_s = (), 0.0, RETRY_S
            elif reason := forbidden(self._config):
                self.warnings = (f"this node does not run `meshd install {kind.choice}` by itself, because {reason}",)
            elif trio.current_time() >= retry_at and not await self._install(kind, pause_s):
                retry_at, pause_s = trio.current_time() + pause_s, min(2 * pause_s, MAX_RETRY_S)

    def _lacking(self) -> EngineKind | None:
        if self._config.capacity_mb == 0:  # A node that holds no layers needs no engine.
            return None
        kinds = (engine_of(model.spec.dtype) for model in self._models() if model and model.folder)
        return next((kind for kind in kinds if not kind.installed), None)

    async def _install(self, kind: EngineKind, pause_s: float) -> bool:
        doing = f"this node is installing the engine {kind.choice}"
        self.is_installing = True
        self._failure = ""
        self._log_line(doing)
        if kind.choice == "gguf":
            await self.fetch_archive()
        try:
            last = await self._run_installer(kind.choice, lambda line: self._log_line(f"{doing}: {line.text}"))
        except OSError as error:
            last = str(error)
        forget_installed()
        self.is_installing = False
        if not kind.installed:
            cause = self._failure = last.removeprefix("meshd: ")
            self._log_line(
                f"`meshd install {kind.choice}` failed, and is tried again in {pause_s:.0f} s: {cause}", "warning"
            )
        return kind.installed

    def _log_line(self, text: str, level: str = "info") -> None:
        self.warnings = (text,)
        self._log.emit("install", level=level, text=text)

    async def _run_installer(self, choice: str, on_line: Callable[[JobLine], None]) -> str:
        """Run `meshd install`, and return its last line. Each of its steps has a deadline."""
        words = ["install", choice, "--no-restart", "--state-dir", str(self._config.state)]
        variables = {
            "MESHD_LLAMA_MIRROR": self._config.llama_mirror or "",
            "MESHD_LLAMA_ARCHIVE": self._config.llama_archive or "",
            "MESHD_DEVICE": self._config.device,
            OFFER_VARIABLE: "",
        }
        command = module_command("meshd", *words)
        done = await run_job(command, variables=variables, on_line=on_line, says_on_stdout=True, kill=kill_tree)
        return done.last_words

    # --- sharing archives with peers ----------------------------------------------------------------------------------

    async def fetch_archive(self, chosen: LlamaChoice = PINNED, into: Downloads | None = None) -> None:
        """Download the preferred llama.cpp archive that peers have, by default into the folder of `meshd install`.

        Only archives with a pinned hash are considered.
        """
        for archive in await trio.to_thread.run_sync(engines.LlamaSources.of(self._config).candidates, chosen):
            obstacle = await trio.to_thread.run_sync(engines.known_obstacle, archive)
            if obstacle or not archive.is_pinned:
                continue
            if all([await self._from_peers(file.sha256, into or _downloads()) for file in archive.files]):
                return

    async def _from_peers(self, sha256: str, into: Downloads) -> bool:
        if await trio.to_thread.run_sync(into.find, sha256):
            return True
        for peer in [peer.node_id for peer in self._roster.directory.peers if peer.is_alive]:
            name = self._roster.directory.label(peer)
            try:
                with trio.fail_after(FILE_TIMEOUT_S):
                    await self._receive_untrusted(peer, sha256, into)
            except (InstallFailed, OSError) as error:
                self._log.emit("install", level="warning", text=f"the archive of {name} is rejected: {error}")
            except (MeshdError, trio.TooSlowError):
                # The peer lacks the file, is unreachable, or is too old to share archives.
                continue
            else:
                self._log.emit("install", text=f"llama.cpp's archive came from {name}")
                return True
        return False

    async def _receive_untrusted(self, peer: NodeId, sha256: str, into: Downloads) -> None:
        with trio.fail_after(PIECE_TIMEOUT_S):
            stream = await (await self._links.get(peer)).open(ArchiveWanted(sha256).message(), bulk=True)
        try:
            with into.receiving(sha256) as incoming:
                while True:
                    with trio.fail_after(PIECE_TIMEOUT_S):
                        piece = await stream.receive()
                    if piece is None:
                        return
                    if piece.kind != _PIECE_KIND or not piece.body:
                        raise BadFrame("expected a piece of an archive")
                    await trio.to_thread.run_sync(incoming.write, piece.body)
        finally:
            stream.cancel()

    async def serve(self, _peer: NodeId, message: Message, stream: Stream) -> None:
        """Handle a peer's request for a llama.cpp archive by streaming the file to it."""
        sha256 = ArchiveWanted.read_untrusted(message).sha256
        path = trio.Path(chosen_llama.shared_files().get(sha256) or _downloads().folder / sha256)
        if not self._sending.available_tokens:
            raise NotReady("this node is sending its archive to others")
        stream.deprioritise()
        try:
            async with self._sending, await path.open("rb") as file:
                with contextlib.suppress(trio.TooSlowError):
                    while data := await file.read(CHUNK_BYTES):
                        for piece in paced_pieces(data, stream.background_bytes_per_s):
                            with trio.fail_after(PIECE_TIMEOUT_S):
                                await stream.send(Message(_PIECE_KIND, {}, piece))
                    await stream.end()
                    return
        except OSError:
            raise NotFound("this node has no such archive") from None
        stream.cancel()
