"""`mass-equip`: turn machines reachable over SSH into serving nodes, idempotently.

Each step checks before it changes anything, so the same command resumes an interrupted run and repairs a device. Devices are
installed in parallel. The first one then seeds the room. Each of the others starts once the previous one has claimed its layers,
because simultaneous elections would pick the same range.
"""

from __future__ import annotations

import contextlib
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path

from meshd.errors import LocalError
from meshd.fleet import settings
from meshd.fleet.actions import rolling
from meshd.fleet.actions.rolling import SETTLE_S
from meshd.fleet.clones import clones
from meshd.fleet.device.facts import key_hash
from meshd.fleet.documents.answers import DaemonRestart, DeviceFacts, DeviceIdentity, ElectedRange, KeyLines
from meshd.fleet.documents.node import SeenNode
from meshd.fleet.hosts import Device, DeviceOptions, settings_of
from meshd.fleet.outcome import Outcome
from meshd.fleet.packages.installer import Installation, Installer, require_engine
from meshd.fleet.packages.software import ENGINE_SUFFIXES, InstallOptions, engine_of
from meshd.fleet.packages.wheels import WheelSet
from meshd.fleet.preparations import Preparation, preparations
from meshd.fleet.report import layers_of
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.survey import disk_of, waves
from meshd.fleet.work import (
    Fleet,
    StartupFailed,
    Worker,
    answers,
    record_status,
    require_full_coverage,
    until,
    wait_until_serving,
)
from meshd.status.model import ModelState


@dataclass(slots=True)
class DevicePlan:
    """The state of one device during a `mass-equip` run, and the changes that are planned for it."""

    wanted: Installation = field(init=False)
    # If the device needs a new node identity, this names the other node that owns its current identity.
    renew: str = ""
    fault: str = ""  # This describes the daemon's problem, if any.
    serving: bool = False  # The daemon works, so any restart must be a rolling restart.
    lonely: bool = False  # The daemon works but sees no peers.
    founder: bool = False  # The device is the room's first node, so no peer has to verify its outputs.
    text: str = ""  # This is the planned content of meshd.toml.
    dirty: bool = False  # A change needs a daemon restart to take effect.
    lacking: str = ""  # This explains why the engine failed to install.
    before: int | None = None  # This is the pid of the daemon that was replaced.


@dataclass(slots=True)
class RoomFacts:
    """What the nodes that are already running report about the room. It is used to configure new devices."""

    seeds: list[str] = field(default_factory=list)  # These are the mesh addresses of running nodes.
    http: str = ""
    digest: str = ""
    held: list[list[int]] = field(default_factory=list)
    handed_out: int = 0
    # The room's inference engine is "torch", "llama", "either", "hash" (the test model) or "" (unknown).
    engine: str = ""

    def learn(self, seen: SeenNode) -> None:
        """Record a running node's addresses, model digest, engine and layers."""
        me = seen.me
        if not me.mesh:
            return
        if me.mesh not in self.seeds:
            self.seeds.append(me.mesh)
        self.digest = seen.hive.digest or self.digest
        if self.engine in ("", "either"):
            self.engine = me.engine or engine_of(seen.hive.model or "")
        self.held += [me.layers] if me.layers else []
        self.http = self.http or me.url

    def in_turn(self) -> list[int] | None:
        """Pick one of the running nodes' layer ranges in round-robin order, or None if they hold no layers.

        This is the fallback when `meshd elect` fails to choose a range for a new device.
        """
        if not self.held:
            return None
        self.handed_out += 1
        return self.held[(self.handed_out - 1) % len(self.held)]


class EquipRun:
    """One run of `mass-equip equip`, which installs, configures and starts meshd on the devices.

    ``guides`` holds the fleet's other devices, which the run queries about the room but does not change.
    """

    def __init__(self, fleet: Fleet, install_options: InstallOptions, cargo: WheelSet, place: Path) -> None:
        self.fleet, self.wish, self.cargo = fleet, install_options, cargo
        self.guides: list[Worker] = []
        self.plans: dict[Worker, DevicePlan] = {}
        self.room = RoomFacts()
        self._turn = threading.Lock()
        self._canary: Device | None = None  # This is the device that failed to restart with the new settings, if any.
        self._installer = Installer(install_options, cargo, fleet.ledger, place)

    def run(self) -> None:
        """Set up meshd on all devices, and record each failure in that device's result.

        Raises LocalError if there is no model to serve, or if some layers are not held by any node at the end.
        """
        waiting: list[Worker] = []
        for wave in waves(self.fleet, self._preparations):
            self._meet_all(wave)
            waiting += wave
            # If no model is known yet, wait for more devices to respond, because one of them may have a model
            # configured.
            if self._has_model():
                self._equip(waiting)
                waiting = []
        if waiting:
            raise LocalError("no node runs yet, so the room needs a model: pass --model smollm2-135m, for example")
        if not self.wish.dry_run:
            require_full_coverage(self.fleet, patience_s=SETTLE_S)

    def _equip(self, wave: list[Worker]) -> None:
        each = self.fleet.each
        self._installer.build_wheel(wave)
        each(self._judge, wave)
        if self.wish.dry_run:
            each(self._say, wave)
            return
        each(self._prepare, wave)
        each(self._install, wave)
        waiting, started = list(wave), []
        while waiting and not self.room.seeds:
            first = [waiting.pop(0)]
            self.plans[first[0]].founder = True
            each(self._start, first)
            if self.room.http:
                started = first
            else:  # The first node is still downloading the model, and the others will fetch it from there.
                each(self._finish, first)
        each(self._start, waiting)  # Start these nodes before any rolling restart, which may need them as replicas.
        each(self._finish, [*started, *waiting])

    # --- planning -----------------------------------------------------------------------------------------------------

    def _preparations(self, device: Device) -> list[Preparation]:
        ports = settings.ports_of(settings_of([*self.wish.flags, *device.flags], str(device)))
        return preparations(*ports)

    def _meet_all(self, wave: list[Worker]) -> None:
        self.plans |= {worker: DevicePlan(dirty=worker.facts.untold) for worker in wave}
        self.fleet.each(self._admit, wave)
        owners = clones({worker.device: disk_of(worker.facts) for worker in self.plans}, self.fleet.ledger.entries)
        for worker in wave:
            self.plans[worker].renew = self.plans[worker].renew or owners.get(worker.device, "")
        self.fleet.each(self._meet, wave)
        if not self.guides and len(self.room.seeds) < settings.MAX_SEEDS:
            self._meet_guides()

    def _admit(self, worker: Worker) -> None:
        """Reject a device that `rotate-key --except` has banned from the room.

        With ``--readmit``, plan a new node identity for the device instead, because its peers still block the old
        identity.
        """
        identity = worker.facts.identity
        if not self.wish.readmit:
            self.fleet.refuse_barred(worker)
        elif any(entry.identity == identity for entry in self.fleet.ledger.bars(worker.device, identity)):
            self.plans[worker].renew = "a barred node"

    def _meet(self, worker: Worker) -> None:
        """Check the health of a device's daemon. If the daemon responds, record what it reports about the room."""
        plan, facts = self.plans[worker], worker.facts
        if plan.renew:
            return
        if facts.untold:
            plan.fault = "an earlier run was not finished"
        if facts.running and facts.config.startswith(settings.HEAD) and not facts.stamp:
            plan.fault = plan.fault or "its installation was missing"
        if facts.running is None:
            plan.fault = plan.fault or ("meshd was not running" if facts.stamp else "")
            return
        worker.doing("checking whether meshd responds")
        seen = worker.read_node(patient=True).node
        if seen is None:
            plan.fault = f"meshd (pid {facts.running}) did not answer"
            return
        plan.serving = True
        plan.lonely = not any(peer.is_alive for peer in seen.peers)
        judged = seen.status.judged
        faults = {
            ModelState.DRAINING: "the node was draining",
            ModelState.FAILED: f"the node had failed: {judged.reason.text}",
        }
        if judged.state in faults:
            plan.fault = plan.fault or faults[judged.state]
            plan.dirty = True
        record_status(worker, seen)
        with self._turn:
            self.room.learn(seen)

    def _meet_guides(self) -> None:
        fleet, named = self.fleet, {worker.device.where for worker in self.fleet.workers}
        # Earlier versions saved no SSH options in the inventory. Such devices use the options of this run's first
        # device.
        login = fleet.workers[0].device.options
        others = [device for device in fleet.ledger.devices if device.where not in named]
        others = [replace(device, options=login) if device.options == DeviceOptions() else device for device in others]
        guides = [Worker(fleet.asker(each), Outcome(each), fleet.progress) for each in others]
        for guide, seen in answers(guides, lambda guide: guide.read_node().node):
            if seen is not None:
                guide.outcome.node_id = seen.status.node_id
                self.guides.append(guide)
                self.room.learn(seen)
            if len(self.room.seeds) >= settings.MAX_SEEDS:
                return

    def _has_model(self) -> bool:
        configured = any('\nmodel = "' in worker.facts.config for worker in self.plans)
        return bool(self.wish.model or self.fleet.ledger.model or configured or self.room.seeds)

    def _model(self, worker: Worker) -> str | None:
        """Return the model to write into the device's settings, or None to keep its current model."""
        is_new = settings.previous_settings(worker.facts.config) is None
        return self.wish.model or (self.fleet.ledger.model if is_new else "") or None

    def _judge(self, worker: Worker) -> None:
        """Check that the device can be a node, and plan its installation and settings."""
        plan, facts = self.plans[worker], worker.facts
        worker.outcome.note_service(facts)
        if facts.boot_warning:
            worker.outcome.warnings.append(facts.boot_warning)
        worker.outcome.warnings += [step.text for step in worker.preparations if step.state == "warn"]
        plan.wanted = self._installer.plan(worker, self.room.engine or engine_of(self.fleet.ledger.model))
        plan.text = self._settings(worker)

    def _settings(self, worker: Worker) -> str:
        model, before = self._model(worker), worker.facts.config
        wanted = settings.settings(
            worker.device, model=model, flags=self.wish.flags, seeds=self.room.seeds, before=before
        )
        return settings.text_of(wanted)

    def _say(self, worker: Worker) -> None:
        """List the planned changes for --dry-run."""
        plan, facts, key = self.plans[worker], worker.facts, self.fleet.ledger.key
        changes = [f"heal: {fault}" for fault in (plan.wanted.damage, plan.fault) if fault]
        changes += [step.text for step in worker.preparations if step.state == "todo"]
        if plan.wanted.missing:
            changes.append(f"install {plan.wanted.missing}")
        new_key = not facts.key or bool(key and facts.key != key_hash("\n".join(key)))
        if new_key:
            changes.append("replace the mesh key" if facts.key else "write the mesh key")
        if plan.renew:
            changes.append(f"give it an identity of its own (it has that of {plan.renew})")
        if new_text := facts.config != plan.text:
            if not plan.wanted.missing:  # Only the meshd version that will read the settings can validate them.
                worker.order("check_config", text=plan.text)
            changes.append(f"write meshd.toml: {', '.join(plan.text.splitlines()[1:]) or 'no settings'}")
        changes += self._installer.surroundings(worker)
        new_software = plan.wanted.missing and not _is_repair(facts, plan.wanted)
        if new_key or new_text or new_software or plan.dirty or not (plan.serving and facts.installed):
            changes.append("restart meshd" if facts.running else "start meshd")
        worker.outcome.changes += changes

    # --- applying changes ---------------------------------------------------------------------------------------------

    def _prepare(self, worker: Worker) -> None:
        steps = {step.name: step for step in self._preparations(worker.device)}
        for found in worker.preparations:
            if found.state == "todo":
                worker.doing(found.text)
                worker.order("prepare", preparation=steps[found.name].json(), timeout_s=3900)
                worker.did(found.text)
        self.plans[worker].wanted = self._installer.prepare(worker, self.plans[worker].wanted)

    def _install(self, worker: Worker) -> None:
        plan, wanted = self.plans[worker], self.plans[worker].wanted
        if not wanted.missing:
            return
        about = self._installer.build(worker, wanted)
        plan.lacking = about.warning
        if _is_repair(worker.facts, wanted) or (plan.lacking and worker.facts.stamp == wanted.stamp):
            return  # Any running daemon already uses this build.
        worker.order("switch", stamp=wanted.stamp)
        worker.did(f"installed meshd {about.version}{ENGINE_SUFFIXES[wanted.extra if about.engine else '']}")
        plan.dirty = True

    def _start(self, worker: Worker) -> None:
        """Configure the device and start its daemon. A working daemon is reconfigured later, at its restart."""
        plan = self.plans[worker]
        self._give_key(worker, plan)
        if plan.renew:
            answer = worker.ask("identity", DeviceIdentity, renew=True)
            worker.did(f"new identity {answer.node_id[:8]}: it had that of {plan.renew}")
        if not plan.serving:
            self._give_settings(worker, plan)
        plan.dirty |= self._installer.install_integrations(worker)
        if plan.serving:
            return
        with self._turn:  # Devices start one at a time, so that they do not all choose the same layers.
            self._enlist()
            self._suggest_range(worker, plan)
            worker.doing("starting")
            plan.before = worker.ask("restart", DaemonRestart, hung=True).before
            worker.did("started" if plan.before is None else "restarted")
            if plan.renew or not worker.facts.range:
                self._wait_for_claim(worker)

    def _enlist(self) -> None:
        """Add the devices that have not failed to the saved inventory (the ledger).

        If this run is interrupted, running `mass-equip` without any device names can then finish setting them up.
        """
        ledger = self.fleet.ledger
        for worker in self.plans:
            if not worker.outcome.error and worker.device not in ledger.devices:
                ledger.put(replace(ledger.entry(worker.device), device=worker.device))
        ledger.save()

    def _give_key(self, worker: Worker, plan: DevicePlan) -> None:
        """Write the mesh key from the saved inventory (the ledger) to a device.

        If the ledger has no key yet, it takes the key of a device that already has one. Failing that, a new key is
        generated.
        """
        ledger, has = self.fleet.ledger, worker.facts.key
        with self._turn:
            if not ledger.key:
                keyed = [each for each in self.plans if each.facts.key and not each.outcome.error]
                donor = max(keyed, key=lambda each: self.plans[each].serving, default=worker)
                ledger.set_key(donor.ask("get_key" if keyed else "new_key", KeyLines).lines)
        if has == key_hash("\n".join(ledger.key)):
            return
        worker.order("set_key", lines=ledger.key, name=False)
        worker.did("replaced the mesh key" if has else "wrote the mesh key")
        plan.dirty = True

    def _give_settings(self, worker: Worker, plan: DevicePlan) -> None:
        # Generate the settings again, so that a new device uses the nodes that have started meanwhile as its seeds.
        plan.text = self._settings(worker)
        if worker.facts.config != plan.text:
            worker.order("set_config", text=plan.text)
            worker.did("wrote meshd.toml")
            plan.dirty = True

    def _finish(self, worker: Worker) -> None:
        """Restart a running daemon if needed, then wait until the node is serving and a peer has verified it."""
        plan, fleet, version = self.plans[worker], self.fleet, self.cargo.version
        changed = plan.serving and worker.facts.config != self._settings(worker)
        if changed or (plan.serving and plan.dirty):
            with self._turn:
                seen = self._restart(worker, plan, changed=changed)
            worker.did("restarted")
        else:
            worker.doing("waiting until it serves")
            seen = wait_until_serving(worker, version=version, before=plan.before, wait_s=fleet.wait_s)
            rolling.wait_until_admitted(
                worker, [] if plan.founder else [*fleet.workers, *self.guides], seen, fleet.wait_s
            )
        if plan.fault:
            worker.healed(plan.fault)
        record_status(worker, seen)
        with self._turn:
            self.room.learn(seen)
            fleet.ledger.readmit(worker.device, worker.facts.identity)
            fleet.remember(worker, seen.status)
        require_engine(plan.wanted, plan.lacking)
        worker.doing(f"serves {layers_of(seen.status)}")

    def _restart(self, worker: Worker, plan: DevicePlan, *, changed: bool) -> SeenNode:
        """Write a device's settings and perform a rolling restart.

        Once one device has failed to restart with ``changed`` settings, no other working device receives them.
        """
        if changed and self._canary is not None:
            raise DeviceFailed(
                f"it keeps its settings, because {self._canary} did not come back with the new ones; correct "
                "the settings and run this again"
            )
        self._give_settings(worker, plan)
        # A node with a different key and no peers is not in the room yet, so the room loses no layers when it restarts.
        outsider = plan.lonely and worker.facts.key not in ("", key_hash("\n".join(self.fleet.ledger.key)))
        accept_gap = self.wish.accept_gap or outsider
        try:
            return rolling.restart(worker, self.fleet, version=self.cargo.version, accept_gap=accept_gap)
        except StartupFailed as failed:
            if not changed:
                raise
            self._canary = worker.device
            raise DeviceFailed(f"{failed}{self._back(worker)}") from None

    def _back(self, worker: Worker) -> str:
        """Roll back a device's settings after a failed restart, unless the node is still loading its model.

        Return a note to append to the error message.
        """
        with contextlib.suppress(DeviceFailed):
            seen = worker.read_node().node
            models = seen.status.models if seen else ()
            if any(each.is_pulling or each.state in (ModelState.LOADING, ModelState.PROVING) for each in models):
                return " (the model is still loading; run this again, perhaps with a longer --wait)"
            worker.doing("going back to its former settings")
            worker.order("set_config", text=worker.facts.config)
            before = worker.ask("restart", DaemonRestart, hung=True).before
            record_status(
                worker, wait_until_serving(worker, version=self.cargo.version, before=before, wait_s=self.fleet.wait_s)
            )
            return " (back to its former settings)"
        return " (and going back to its former settings failed)"

    def _suggest_range(self, worker: Worker, plan: DevicePlan) -> None:
        """Choose the layer range that a new device starts with.

        `meshd elect` chooses the range. If that fails, one of the running nodes' ranges is picked in round-robin order.
        The range is saved as the node's most recent range rather than pinned, so rebalancing can still change it.
        """
        held_before = worker.facts.range and not plan.renew
        if held_before or worker.device.layers not in (None, "auto") or not self.room.http or not self.room.digest:
            return
        try:
            elected = worker.ask("elect", ElectedRange, seed=self.room.http, capacity_mb=worker.device.capacity_mb)
            layers = elected.layers
            if layers is None:
                worker.outcome.warnings.append(
                    f"this device will only forward requests, and run no part of the model: {elected.reason}"
                )
                return
        except DeviceFailed as failed:
            layers = self.room.in_turn()
            if layers is None:
                return  # The daemon will choose its own range.
            worker.outcome.warnings.append(
                f"could not ask the room which layers it needs ({failed}), so this device starts with the same "
                "layers as another node; meshd can rebalance them later"
            )
        worker.order("set_range", digest=self.room.digest, layers=layers)

    def _wait_for_claim(self, worker: Worker) -> None:
        """Wait until the node has announced its layers, so that the next device takes them into account.

        A timeout, for example during a model download, is not an error.
        """

        def settled() -> bool:
            seen = worker.read_node().node
            if seen is None or not (seen.me.layers or seen.me.is_loading or seen.status.judged.is_settled):
                return False
            worker.outcome.node_id = seen.status.node_id
            if seen.hive.digest:
                self.room.learn(seen)
            return True

        try:
            until(settled, min(SETTLE_S, self.fleet.wait_s), lambda: "no claim")
        except DeviceFailed:
            return


def _is_repair(facts: DeviceFacts, wanted: Installation) -> bool:
    """Return whether the planned installation only repairs a damaged build that the device already had."""
    return bool(wanted.damage and facts.stamp == wanted.stamp and not facts.software.warning)
