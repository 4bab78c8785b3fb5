"""`meshd upgrade`, which upgrades this device's node, or performs a rolling upgrade of the whole room.

The command coordinates the upgrade and checks the results. Each node installs, tests and rolls back by itself (see
`meshd.install.upgrade`), so an interrupted command leaves no device half upgraded.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Final

import typer
from msgspec import structs

from meshd import __version__
from meshd.cli.device.lifecycle import LEGACY_VERSION, restart_own
from meshd.cli.shared import own_node
from meshd.cli.shared.common import StateDir, Timeout, state_dir, warn
from meshd.cli.shared.reports import held_alone, peers_of, status_of
from meshd.cli.shared.restart import wait_for
from meshd.client import Client, RequestFailed
from meshd.errors import LocalError, MeshdError, PeerError, StateError
from meshd.inference.llama_engine.kernels.build import BY_FILE, TARGETS, find
from meshd.install import chosen_llama, overlay
from meshd.install.archives import gpu_loss_in
from meshd.install.bootstrap import PIP_TIMEOUT_S, InstallFailed
from meshd.install.build_order import is_older
from meshd.install.llama_choice import LlamaChoice
from meshd.install.upgrade import mailbox
from meshd.install.upgrade.messages import (
    MAX_TRIAL_S,
    AskBuild,
    AskWheel,
    BuildVerdict,
    BuildWheel,
    NodeBuild,
    TryBuild,
)
from meshd.install.upgrade.trial import HAND_OVER_S
from meshd.install.wheel import own_build, own_commit_time, own_wheel, with_kernels
from meshd.links.codec import Packed
from meshd.status.documents import PeerEntry
from meshd.status.model import ModelState
from meshd.system.state_folder import StateFolder

# Other nodes have this long to take over a node's layers. The timer restarts while any of them is loading.
REDUNDANCY_TIMEOUT_S: Final = 30.0
# These are the timeout for a status query, the timeout for a command or wheel transfer, and the polling interval.
_ASK_S, _WHEEL_S, _POLL_S = 6.0, 130.0, 0.2
_UNRESPONSIVE_TIMEOUT_S: Final = 30.0  # An installation counts as failed if the node does not respond for this long.


def upgrade(
    in_room: Annotated[bool, typer.Option("--room", help="Upgrade all devices to this one's version.")] = False,
    accept_gap: Annotated[
        bool,
        typer.Option(
            "--accept-gap",
            help="Also restart a device whose layers no other device has loaded; requests may fail while it restarts.",
        ),
    ] = False,
    downgrade: Annotated[
        bool, typer.Option("--downgrade", help="Install this version even on devices that run a newer one.")
    ] = False,
    timeout: Timeout = 600.0,
    state: StateDir = None,
) -> None:
    """Upgrade this device's node to the newest version that is installed here or runs in the room.

    With --room, upgrade every device whose owner allows it to this one's version, one at a time. A new version that does not
    serve within the timeout is rolled back, and the upgrade stops there. The devices also get the llama.cpp that was
    chosen here with `meshd install gguf --llama`."""
    folder = state_dir(state)
    if sys.platform != "win32" and folder.exists() and folder.stat().st_uid != os.geteuid():
        raise LocalError(f"{folder} belongs to another user: run `meshd upgrade` as the user of this device's node")
    with ExitStack() as stack:
        client = stack.enter_context(own_node.ensure(folder).client(timeout_s=_ASK_S))
        try:
            box = stack.enter_context(StateFolder(folder / mailbox.FOLDER))
        except StateError:
            raise LocalError(
                "another `meshd upgrade` runs on this device, or its disk cannot be written; "
                "wait for that upgrade or check the disk, then try again"
            ) from None
        if status_of(client).version == LEGACY_VERSION:
            restart_own(folder)
        # A newly started node needs time to discover its peers.
        while status_of(client).uptime_s < own_node.DISCOVERY_S:
            time.sleep(_POLL_S)
        rollout = Rollout(client, box, timeout_s=min(max(timeout, 1.0), MAX_TRIAL_S), accept_gap=accept_gap)
        me, *others = rollout.nodes()
        build = _own_build(rollout, me, folder)
        if not in_room:
            build = _newest(rollout, build, others)
        rollout.run(build, [me, *others] if in_room else [me], downgrade=downgrade)


def _own_build(rollout: Rollout, me: PeerEntry, folder: Path) -> BuildWheel:
    """Return this device's build of meshd, with its wheel.

    This is normally the build that this command runs from. If the node has since received an upgrade that the CLI is
    not allowed to execute (see `overlay.for_commands`), that build is fetched from the node instead.
    """
    place = overlay.current(folder)
    if place is not None and overlay.has_build(place) and not overlay.is_entered():
        return rollout.fetch(me)
    return BuildWheel(__version__, own_build(), own_wheel(), chosen_llama.current(), own_commit_time())


def _newest(rollout: Rollout, build: BuildWheel, others: list[PeerEntry]) -> BuildWheel:
    """Return ``build``, or fetch a newer one from the node that runs the newest."""
    source = None
    newest: BuildWheel | NodeBuild = build
    for peer in others:
        if (runs := rollout.build_of(peer)) is not None and is_older(newest, runs):
            source, newest = peer, runs
    if source is None or newest.build == build.build:
        return build
    typer.echo(f"{source.name} runs {_named(newest)}; fetching it from there", err=True)
    fetched = rollout.fetch(source)
    return structs.replace(fetched, llama=build.llama or fetched.llama)


def _with_kernels_for(name: str, runs: NodeBuild, build: BuildWheel) -> BuildWheel:
    """Add a node's CPU kernels to the build, compiling them if needed. This works only for this command's own build."""
    from meshd.install import kernels

    if build.build != own_build():
        return build
    targets = TARGETS if runs.kernels is None else [BY_FILE[file] for file in runs.kernels if file in BY_FILE]
    has_its_best = runs.kernels is not None and all(map(find, targets[:1]))
    try:
        kernels.supply(() if has_its_best else targets)
    except InstallFailed as error:
        warn(
            f"{error}; {name} will try to compile its optimised CPU code "
            "(kernels) itself, as `meshd status` shows there"
        )
    return structs.replace(build, wheel=with_kernels(build.wheel, targets))


def _named(build: BuildWheel | NodeBuild) -> str:
    return f"{build.version} (build {build.build[:12]})"


class Rollout:
    """A rolling upgrade, carried out through this device's node.

    `client` reads the node's view of the room, and `box` is the mailbox folder for sending commands. Methods raise
    LocalError.
    """

    def __init__(self, client: Client, box: StateFolder, *, timeout_s: float, accept_gap: bool) -> None:
        self._client, self._box, self._timeout_s, self._accept_gap = client, box, timeout_s, accept_gap

    def run(self, build: BuildWheel, nodes: list[PeerEntry], *, downgrade: bool) -> None:
        """Upgrade the nodes in turn, and stop at the first that fails."""
        found = [(node, self.build_of(node)) for node in nodes]
        if busy := [node.name for node, runs in found if runs and runs.phase not in ("idle", "prepared")]:
            raise LocalError(f"{busy[0]} is being upgraded already; run this again when that has ended")
        if found[0][1] is None:
            raise LocalError("this device's node does not respond to upgrade commands; see `meshd logs`")
        upgraded = left = 0
        for node, runs in found:
            llama = self._llama_for(node, runs, build)
            if runs is not None and runs.build == build.build and llama is None:
                typer.echo(f"{node.name}: runs {_named(build)} already")
            elif reason := _why_left_alone(node, runs, build, downgrade=downgrade):
                typer.echo(f"{node.name}: skipped, because {reason}")
                left += runs is None or runs.build != build.build
            elif runs is not None:
                after = self._upgrade(node, runs, structs.replace(build, llama=llama))
                # An older meshd cannot take a llama.cpp, so its successor does in a second step.
                if runs.llama is None and self._llama_for(node, after, build):
                    self._upgrade(node, after, build)
                upgraded += after is not runs
        if len(nodes) > 1:
            typer.echo(f"{len(nodes) - left} of {len(nodes)} devices run {build.version}; {upgraded} upgraded now")

    # --- upgrading one node -------------------------------------------------------------------------------------------

    def _llama_for(self, node: PeerEntry, runs: NodeBuild | None, build: BuildWheel) -> LlamaChoice | None:
        """Return the build's llama.cpp if the node has another one and can take it."""
        if build.llama is None or runs is None or runs.llama in (None, build.llama.name):
            return None
        if (answer := self.build_of(node, build.llama)) and answer.llama_misfit:
            typer.echo(f"{node.name}: does not get llama.cpp {build.llama.name}, because {answer.llama_misfit}")
            return None
        return build.llama

    def _upgrade(self, node: PeerEntry, before: NodeBuild, build: BuildWheel) -> NodeBuild:
        """Upgrade a node, and return what it runs afterwards."""
        name, stops = node.name, "the upgrade stops here"
        library = f" with llama.cpp {build.llama.name}" if build.llama else ""
        _note(f"{name}: installing {build.version}{library} beside {before.version}")
        if failure := self._install(node, _with_kernels_for(name, before, build)):
            if build.llama and (loss := gpu_loss_in(failure)):
                typer.echo(f"{name}: does not get llama.cpp {build.llama.name}, because {loss}")
                without = structs.replace(build, llama=None)
                return before if before.build == build.build else self._upgrade(node, before, without)
            raise LocalError(f"{name} stays at {before.version}, and {stops}: {failure}")
        if alone := self._wait_until_redundant(node):
            raise LocalError(
                f"layers {', '.join(alone)} are on {name} alone, so {stops}; add a device, "
                f"or pass --accept-gap to upgrade anyway: while {name} restarts, requests "
                "fail or run slowly from another device's disk"
            )
        node = self._view(node) or node
        _note(f"{name}: moving its requests to other devices, and testing {build.version}")
        self._order(node, TryBuild(build.build, self._timeout_s))
        if failure := self._try(node, before, build):
            came_back = self._until_it_serves(node, lambda runs: runs.phase == "idle")
            back = f"was rolled back to {before.version}" if came_back else "has not come back yet"
            cause = (came_back and came_back.failure.removeprefix("it was refused")) or failure
            raise LocalError(
                f"{build.version} does not work on {name}: {cause}. The device "
                f"{back}, and {stops}; see `meshd logs --node {name}`"
            )
        self._wait_until_redundant(node)
        _note(f"{name}: {build.version} works; making the upgrade permanent")
        self._order(node, BuildVerdict(build.build, keep=True))
        runs = self._until_it_serves(node, lambda runs: runs.phase == "idle")
        if runs is None or runs.build != build.build or (build.llama and runs.llama != build.llama.name):
            cause = (
                "has not come back"
                if runs is None
                else f"runs {_named(runs)}: {runs.failure or 'meshd was reinstalled'}"
            )
            raise LocalError(f"{name} {cause}; {stops}; run `meshd logs` on that device to see why")
        if before.build != build.build:
            typer.echo(f"{name}: upgraded from {_named(before)} to {_named(build)}")
        if build.llama:
            typer.echo(f"{name}: switched from llama.cpp {before.llama} to {build.llama.name}")
        return runs

    def _install(self, node: PeerEntry, build: BuildWheel) -> str:
        """Install the build on a node. Return the reason for a failure, or "" on success."""
        self._order(node, build)
        give_up, heard = time.monotonic() + PIP_TIMEOUT_S, time.monotonic()
        while (now := time.monotonic()) < min(give_up, heard + _UNRESPONSIVE_TIMEOUT_S):
            if (runs := self.build_of(node)) is not None:
                if runs.phase != "preparing":
                    return "" if runs.phase == "prepared" else runs.failure or "the node has restarted meanwhile"
                heard = now
            time.sleep(_POLL_S)
        return "the node does not respond, or the installation timed out"

    def _try(self, node: PeerEntry, before: NodeBuild, build: BuildWheel) -> str:
        """Wait until the node serves requests with the new build. Return the reason for a failure, or "" on success."""
        failure, give_up = "the node does not start", time.monotonic() + HAND_OVER_S + self._timeout_s
        while time.monotonic() < give_up:
            time.sleep(_POLL_S)
            if (runs := self.build_of(node)) is None or runs.phase == "leaving":
                continue
            if runs.phase != "trial":
                return failure
            if runs.build != build.build or (runs.trouble and not before.trouble):
                with suppress(LocalError):  # If this command is lost, the node still rolls back after its timeout.
                    self._order(node, BuildVerdict(runs.build, keep=False))
                return runs.trouble or f"build {runs.build[:12]} started instead"
            if self._serves(node):
                return ""
        return failure

    def _until_it_serves(self, node: PeerEntry, wanted: Callable[[NodeBuild], bool]) -> NodeBuild | None:
        def served() -> NodeBuild | None:
            return runs if (runs := self.build_of(node)) and wanted(runs) and self._serves(node) else None

        return wait_for(served, HAND_OVER_S + self._timeout_s)

    def _serves(self, before: PeerEntry) -> bool:
        """Return whether a node has rejoined the room, with verified layers if it had layers before."""
        if (now := self._view(before)) is None or not now.is_alive or now.epoch == before.epoch:
            return False
        stages, had = now.models, {stage.digest for stage in before.models if stage.layers}
        if any(stage.state.is_on_its_way or stage.state == ModelState.DRAINING for stage in stages):
            return False
        working = [stage for stage in stages if (stage.layers and stage.admitted) or stage.state.is_unloaded]
        return not had or any(stage.digest in had for stage in working)

    def _wait_until_redundant(self, node: PeerEntry) -> list[str]:
        """Wait until other nodes serve all of a node's layers, and return the ranges that still have no other replica."""
        began = progress = time.monotonic()
        while not self._accept_gap:
            nodes = {each.node_id: each for each in self.nodes()}
            own, now = nodes.pop(node.node_id, node), time.monotonic()
            staying = [
                peer for peer in nodes.values() if all(each.state != ModelState.DRAINING for each in peer.models)
            ]
            alone = held_alone(own, staying)
            if not alone or all(not peer.is_present for peer in nodes.values()):
                break
            if any(each.loading for peer in staying for each in peer.models):
                progress = now
            if now > min(progress + REDUNDANCY_TIMEOUT_S, began + self._timeout_s):
                return alone
            time.sleep(_POLL_S)
        return []

    # --- requests to this device's node -------------------------------------------------------------------------------

    def nodes(self) -> list[PeerEntry]:
        """Return the room's nodes, starting with this device's, and whether each of their models has been verified."""
        if (found := wait_for(self._nodes, HAND_OVER_S)) is None:
            raise LocalError("this device's node does not answer; see `meshd logs`")
        return found

    def _nodes(self) -> list[PeerEntry] | None:
        try:
            peers = peers_of(self._client)
            if peers.me is None:
                return None
            refused: set[tuple[str, str]] = set()
            judged = {stage.model for stage in peers.me.models} & peers.models.keys()
            # This node verifies peers only for its own models, and relies on their reports for the others.
            for name in judged:
                with suppress(RequestFailed):
                    view = peers_of(self._client, name).everybody
                    refused |= {(peer.node_id, name) for peer in view if peer.admitted is not True}
        except MeshdError:
            return None

        def with_verdicts(peer: PeerEntry) -> PeerEntry:
            stages = [structs.replace(each, admitted=(peer.node_id, each.model) not in refused) for each in peer.models]
            return structs.replace(peer, models=stages)

        return [with_verdicts(peer) for peer in peers.everybody]

    def _view(self, node: PeerEntry) -> PeerEntry | None:
        return next((each for each in self._nodes() or () if each.node_id == node.node_id), None)

    def build_of(self, node: PeerEntry, llama: LlamaChoice | None = None) -> NodeBuild | None:
        """Ask a node for its version, build hash and upgrade phase; None if it does not answer."""
        with suppress(PeerError, mailbox.MailboxTimeout):
            return NodeBuild.read_untrusted(mailbox.ask(self._box, node.node_id, AskBuild(llama), _ASK_S))
        return None

    def fetch(self, node: PeerEntry) -> BuildWheel:
        """Fetch from a node the wheel of the meshd build that it runs."""
        return BuildWheel.read_untrusted(mailbox.ask(self._box, node.node_id, AskWheel(), _WHEEL_S))

    def _order(self, node: PeerEntry, order: Packed) -> None:
        try:
            mailbox.ask(self._box, node.node_id, order, _WHEEL_S)
        except PeerError as error:
            raise LocalError(f"the upgrade stops at {node.name}: {error.message}") from None


def _why_left_alone(node: PeerEntry, runs: NodeBuild | None, build: BuildWheel, *, downgrade: bool) -> str:
    if runs is None and node.version == LEGACY_VERSION:
        return "its meshd is too old for this; docs/upgrade.md says how to upgrade it once by hand"
    if runs is None:
        return "the device does not answer; run this command again when it is back online"
    if runs.build != build.build and is_older(build, runs) and not downgrade:
        return f"the device runs the newer version {_named(runs)}; --downgrade replaces that version"
    # A drained node cannot demonstrate that the new build serves requests.
    if node.is_draining and node.status.on_ac is False:
        return (
            runs.refusal
            or "the device is on battery and is not accepting requests; plug it in, and run this command again"
        )
    return runs.refusal


def _note(text: str) -> None:
    typer.echo(text, err=True)
