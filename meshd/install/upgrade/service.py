"""The node's side of upgrades: it forwards the local CLI's requests and executes those that its owner allows."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from meshd import __version__
from meshd.config import Config, load
from meshd.directory import Roster
from meshd.errors import BadFrame, Conflict, Forbidden, LinkLost, MeshdError, StateError
from meshd.eventlog import EventLog
from meshd.inference.llama_engine.kernels import build
from meshd.install import chosen_llama, engines, overlay
from meshd.install.bootstrap import InstallFailed, environments
from meshd.install.downloads import Downloads
from meshd.install.llama_choice import PINNED, LlamaChoice
from meshd.install.upgrade import builds, consent, mailbox, trial
from meshd.install.upgrade.messages import AskBuild, AskWheel, BuildVerdict, BuildWheel, NodeBuild, Phase, TryBuild
from meshd.install.wheel import own_build, own_commit_time, own_wheel, with_kernels
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.system.state_folder import write_whole
from meshd.ticks import tick
from meshd.vocabulary import NodeId

# The node checks for upgrade requests from the local CLI at this interval while no upgrade is running.
IDLE_POLL_S: Final = 1.0
FAST_POLL_WINDOW_S: Final = (
    30.0  # The mailbox is polled faster for this long after a request, because more usually follow.
)
REQUEST_TIMEOUT_S: Final = 4.0
WHEEL_TIMEOUT_S: Final = 120.0
_SHUTDOWN_DELAY_S: Final = 0.3  # This delay lets the response go out before the node shuts down.


@functools.cache
def _own_kernels() -> tuple[str, ...]:
    return tuple(target.file for target in build.own_targets())


class UpgradeService:
    """Forwards the local CLI's upgrade requests to other nodes, and executes those addressed to this node.

    The event ``leave`` tells the daemon to shut down, either to try out the new build in ``trial``, or because this
    process is a new build that has just been confirmed or rejected. ``failure`` explains why the last new build was
    rolled back. ``trouble`` returns why one of the node's models has failed. ``fetch_llama`` downloads the archive
    of a llama.cpp from peers, if they have it.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        nursery: trio.Nursery,
        *,
        config: Config,
        argv: Sequence[str],
        keyed: bool,
        failure: str,
        trouble: Callable[[], str],
        fetch_llama: Callable[[LlamaChoice, Downloads], Awaitable[None]],
    ) -> None:
        self._roster, self._log, self._links, self._nursery = roster, log, links, nursery
        self._config, self._argv, self._keyed = config, argv, keyed
        self._failure, self._problem = failure, trouble
        self._fetch_llama = fetch_llama
        self._verdict_file = os.environ.get(trial.VARIABLE)
        self._phase: Phase = "trial" if self._verdict_file else "idle"
        # Once a new build is installed but not yet started, this holds its hash and the folder of its virtual
        # environment.
        self._prepared: tuple[str, Path] | None = None
        self.trial: trial.BuildTrial | None = None
        self.leave = trio.Event()

    @property
    def on_trial(self) -> bool:
        """Whether this process runs a new build that has not been confirmed yet."""
        return self._verdict_file is not None

    # --- requests from the local CLI ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Poll the state folder for upgrade requests from the local CLI, and deliver them, until cancelled."""
        if self._failure:
            self._log_line(f"went back to {__version__} from the new build, because {self._failure}", "warning")
        eager_until = 0.0
        while True:
            await tick(mailbox.POLL_S if self.on_trial or trio.current_time() < eager_until else IDLE_POLL_S)
            if mailbox.has_mail(self._config.state):
                with contextlib.suppress(OSError, BadFrame):  # After an error, the CLI times out and reports that.
                    if letter := await trio.to_thread.run_sync(mailbox.take, self._config.state):
                        eager_until = trio.current_time() + FAST_POLL_WINDOW_S
                        await trio.to_thread.run_sync(mailbox.answer, self._config.state, await self._deliver(letter))

    async def _deliver(self, letter: mailbox.MailboxMessage) -> mailbox.MailboxMessage:
        try:
            if letter.message is None:
                raise BadFrame("the upgrade request is missing")
            if letter.node == self._roster.directory.self_id:
                answer = await self._handle_request_untrusted(letter.node, letter.message, refusal="")
            else:
                answer = await self._send(letter.node, letter.message)
        except MeshdError as error:
            return mailbox.MailboxMessage(letter.number, letter.node, None, error.message)
        return mailbox.MailboxMessage(letter.number, letter.node, answer)

    async def _send(self, node: NodeId, order: Message) -> Message:
        if order.kind == AskWheel.KIND and (reason := consent.distrust(self._settings(), node, keyed=self._keyed)):
            raise Forbidden(f"this device accepts no upgrade from that node: {reason}")
        with trio.move_on_after(
            WHEEL_TIMEOUT_S if order.kind in (AskWheel.KIND, BuildWheel.KIND) else REQUEST_TIMEOUT_S
        ):
            if (answer := await ask_peer(self._links, node, order, bulk=order.kind == BuildWheel.KIND)) is not None:
                return answer
        raise LinkLost("it does not answer")

    # --- requests for this node ---------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve an ``upgrade.*`` stream."""
        settings = await trio.to_thread.run_sync(self._settings)
        answer = await self._handle_request_untrusted(
            peer, message, refusal=consent.refusal(settings, peer, keyed=self._keyed)
        )
        with trio.move_on_after(WHEEL_TIMEOUT_S):
            await stream.send(answer)
            await stream.end()
            return
        stream.cancel()

    def _settings(self) -> Config:
        """Reload the settings, so that withdrawing consent takes effect immediately."""
        try:
            return load(self._argv)
        except MeshdError as error:
            raise Conflict(f"its settings cannot be read: {error.message}") from None

    def _withdrawal(self, sender: NodeId) -> str:
        """Check the owner's consent again during an upgrade from ``sender``. This call blocks.

        Return why the upgrade must stop, or "" if it may continue.
        """
        if sender == self._roster.self_id:
            return ""
        try:
            settings = self._settings()
        except Conflict:
            # Do not abort the upgrade over invalid settings, because the old build could not start with them either.
            # The next upgrade request is rejected with the settings error.
            return ""
        return consent.refusal(settings, sender, keyed=self._keyed)

    async def _handle_request_untrusted(self, sender: NodeId, order: Message, *, refusal: str) -> Message:
        if order.kind == AskWheel.KIND:
            wheel = await trio.to_thread.run_sync(lambda: with_kernels(own_wheel(), build.TARGETS))
            return BuildWheel(__version__, own_build(), wheel, chosen_llama.current(), own_commit_time()).message()
        misfit = ""
        if order.kind == AskBuild.KIND:
            if offered := AskBuild.read_untrusted(order).llama:
                misfit = await trio.to_thread.run_sync(engines.why_not_carried, offered)
        else:
            by = self._roster.directory.label(sender)
            if refusal:
                self._log_line(f"refused an upgrade request from {by}: {refusal}", "warning")
                raise Forbidden(refusal)
            if order.kind == BuildWheel.KIND:
                self._begin(BuildWheel.read_untrusted(order), sender, by)
            elif order.kind == TryBuild.KIND:
                self._try(TryBuild.read_untrusted(order), sender, by)
            else:
                self._judge(BuildVerdict.read_untrusted(order), by)
        refusal, failure, problem = (text[:1000] for text in (refusal, self._failure, self._problem()))
        llama = (chosen_llama.current() or PINNED).name
        return NodeBuild(
            __version__,
            own_build(),
            self._phase,
            refusal,
            failure,
            problem,
            _own_kernels(),
            llama,
            misfit,
            own_commit_time(),
        ).message()

    def _begin(self, sent: BuildWheel, sender: NodeId, by: str) -> None:
        if self._phase not in ("idle", "prepared"):
            raise Conflict("it is being upgraded already")
        self._log_line(f"installing {sent.version} (build {sent.build[:12]}), sent by {by}")
        self._phase, self._failure = "preparing", ""
        self._nursery.start_soon(self._prepare, sent, functools.partial(self._withdrawal, sender))

    async def _prepare(self, sent: BuildWheel, refusal: Callable[[], str]) -> None:
        if self._prepared is not None:  # Delete the build that an interrupted upgrade left behind.
            await trio.to_thread.run_sync(shutil.rmtree, self._prepared[1], True)
        try:
            place = await self._install(sent, refusal)
        except Exception as error:  # noqa: BLE001 - A faulty new build must not crash the running node.
            self._phase, self._prepared = "idle", None
            self._failure = str(error) if isinstance(error, InstallFailed) else repr(error)
            self._log_line(f"{sent.version} is not installed: {self._failure}", "warning")
        else:
            self._phase, self._prepared = "prepared", (sent.build, place)

    async def _install(self, sent: BuildWheel, refusal: Callable[[], str]) -> Path:
        """Install a build, and the llama.cpp that comes with it, into a new overlay. Return the overlay's folder."""
        prepare = functools.partial(builds.prepare, sent, self._config, self._argv, refusal)
        if sent.llama is None:
            return await trio.to_thread.run_sync(prepare, None, abandon_on_cancel=True)
        # The name is fixed, so that the next upgrade reuses and deletes what a power cut leaves.
        carried = environments(overlay.link_of(self._config.state)) / ".incoming-llama"
        try:
            if sent.llama != PINNED:
                await self._fetch_llama(sent.llama, Downloads(carried))
            await trio.to_thread.run_sync(chosen_llama.carry, sent.llama, carried)
            return await trio.to_thread.run_sync(prepare, carried, abandon_on_cancel=True)
        finally:
            shutil.rmtree(carried, ignore_errors=True)

    def _try(self, order: TryBuild, sender: NodeId, by: str) -> None:
        if self._phase != "prepared" or self._prepared is None or self._prepared[0] != order.build:
            raise Conflict("it has not prepared that build")
        self.trial = trial.BuildTrial(self._prepared[1], order.trial_s, functools.partial(self._withdrawal, sender))
        self._leave(f"trying build {order.build[:12]}, as {by} asks")

    def _judge(self, verdict: BuildVerdict, by: str) -> None:
        if self._phase != "trial" or self._verdict_file is None or verdict.build != own_build():
            raise Conflict("it is not trying that build")
        word = trial.KEPT if verdict.keep else trial.REFUSED
        try:
            write_whole(Path(self._verdict_file), word.encode())
        except OSError as error:
            raise StateError(f"its disk cannot be written: {error.strerror}") from None
        self._leave(f"build {verdict.build[:12]} is {word} by {by}")

    def _leave(self, text: str) -> None:
        async def soon() -> None:
            await trio.sleep(_SHUTDOWN_DELAY_S)
            self.leave.set()

        self._log_line(text)
        self._phase = "leaving"
        self._nursery.start_soon(soon)

    def _log_line(self, text: str, level: str = "info") -> None:
        self._log.emit("upgrade", level=level, text=text)
