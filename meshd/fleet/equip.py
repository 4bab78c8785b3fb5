"""`mass-equip`: turn machines reachable over SSH into serving nodes, idempotently.

Each step checks before it changes anything, so an interrupted run can resume. Devices are installed in parallel. The first one
then seeds the room. Each of the others starts once the previous one has claimed its layers, because simultaneous elections would
pick the same range.
"""

from __future__ import annotations

import dataclasses
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from meshd.errors import LocalError
from meshd.fleet import rolling, settings
from meshd.fleet.clones import Disk, clones, moved
from meshd.fleet.device.environments import ENGINE_NAMES
from meshd.fleet.device.facts import key_hash
from meshd.fleet.hosts import Device, settings_of
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.llama_builds import LlamaBuilds
from meshd.fleet.preparations import Preparation, preparations
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.wheels import Cargo
from meshd.fleet.work import Fleet, Worker, came_up, has_place, refuse_a_broken_room, tell, until

DISK_MB = {"engine": 4000, "gguf": 600, "": 400}  # by pip extra, including the wheels
ENGINE_ARCHS = ("x86_64", "amd64", "aarch64", "arm64")  # which torch has wheels for
ENGINE_RAM_MB = 900
SETTLE_S = 20.0  # time for a started device to claim layers before the next election
_WITH = {"engine": "", "gguf": " with llama.cpp", "": " without torch"}
_GGUF_NAME = re.compile(r"gguf|/.*:|(?<![a-z0-9])(i?q[1-8]_|mxfp4)", re.IGNORECASE)
_AGAIN = "run this again to retry, or accept it with --no-engine"


@dataclass(frozen=True, slots=True)
class Wish:
    """Fleet-wide command-line options. If ``engine`` or ``gguf`` is None, the model and machine decide."""

    model: str | None = None
    flags: tuple[str, ...] = ()
    engine: bool | None = None
    gguf: bool | None = None
    offline: bool = False
    system_site_packages: bool = False
    dry_run: bool = False
    accept_gap: bool = False


@dataclass(slots=True)
class DevicePlan:
    """One device's initial state and planned changes."""

    facts: dict[str, Any]
    preparations: list[dict[str, str]]
    renew: str = ""  # the device it was cloned from
    stamp: str = ""
    extra: str = ""  # the pip extra for its engine
    text: str = ""  # contents of meshd.toml
    dirty: bool = False  # a change awaits a daemon restart
    lacking: str = ""  # why the engine failed to install

    @property
    def to_install(self) -> str:
        """The software still to install, or "". A failed engine install is retried."""
        if self.facts["stamp"] != self.stamp:
            return f"meshd {self.stamp}{_WITH[self.extra]}"
        return ENGINE_NAMES[self.extra] if self.extra and not (self.facts["environment"] or {}).get("engine") else ""


@dataclass(slots=True)
class RoomFacts:
    """Facts from running devices, used to set up later ones."""

    seeds: list[str] = field(default_factory=list)  # mesh addresses
    http: str = ""
    digest: str = ""
    held: list[list[int]] = field(default_factory=list)
    handed_out: int = 0
    gguf: bool = False  # the format of its model

    def learn(self, seen: dict[str, Any]) -> None:
        """Update from a daemon's ``look`` response."""
        me = seen.get("self")
        if not me or not me["mesh"]:
            return
        if me["mesh"] not in self.seeds:
            self.seeds.append(me["mesh"])
        self.digest = seen["hive"]["digest"] or self.digest
        self.gguf = self.gguf or me.get("engine") == "llama"
        self.held += [me["layers"]] if me["layers"] else []
        host = me["mesh"].rpartition(":")[0]  # HTTP may be bound to 0.0.0.0, so use the advertised host
        self.http = self.http or f"http://{host}:{str(me['http']).rpartition(':')[2]}"

    def in_turn(self) -> list[int] | None:
        """Return a held range in round-robin order, for a device whose election failed."""
        if not self.held:
            return None
        self.handed_out += 1
        return self.held[(self.handed_out - 1) % len(self.held)]


class Equipping:
    """One equip run. ``guides`` are other devices of the room, which are queried but not changed."""

    def __init__(self, fleet: Fleet, guides: Sequence[Worker], wish: Wish, cargo: Cargo, place: Path) -> None:
        self.fleet, self.guides, self.wish, self.cargo = fleet, guides, wish, cargo
        self.plans: dict[Device, DevicePlan] = {}
        self.room = RoomFacts()
        self._turn = threading.Lock()
        self._installer = Installer(wish, cargo, fleet.ledger, place)

    def run(self) -> None:
        """Equip all devices, recording failures in their outcomes.

        Raises LocalError if there is no model to serve, or the room lacks layers at the end.
        """
        self.fleet.each(self._look_at)
        self._find_clones()
        self.fleet.each(self._meet)
        for guide in self.guides:
            if len(self.room.seeds) < settings.MAX_SEEDS:
                self._meet_guide(guide)
        self._refuse_a_room_without_model()
        self.fleet.each(self._judge)
        if self.wish.dry_run:
            self.fleet.each(self._say)
            return
        self.fleet.each(self._compile)
        self.fleet.each(self._install)
        waiting = self.fleet.well
        while waiting and not self.room.seeds:
            self.fleet.each(self._join, [waiting.pop(0)])
        self.fleet.each(self._join, waiting)
        refuse_a_broken_room(self.fleet, patience_s=SETTLE_S)

    # --- before anything is changed -----------------------------------------------------------------------------------

    def _preparations(self, device: Device) -> list[Preparation]:
        ports = settings.ports_of(settings_of([*self.wish.flags, *device.flags], str(device)))
        return preparations(*ports)

    def _look_at(self, worker: Worker) -> None:
        worker.doing("looking")
        answer = worker.ask("facts", preparations=[step.json() for step in self._preparations(worker.device)])
        facts = answer["facts"]
        self.plans[worker.device] = DevicePlan(facts, answer["preparations"], dirty=facts["untold"])

    def _find_clones(self) -> None:
        ledger, well = self.fleet.ledger, {worker.device: worker for worker in self.fleet.well}
        found = {device: _disk(self.plans[device].facts) for device in well}
        for device, owner in clones(found, ledger.entries).items():
            self.plans[device].renew = owner
        for device, before in moved(found, ledger.entries).items():
            if before in well:
                well[device].progress.failed(well[device].outcome, f"this is {before} under another name; name it once")
                continue
            well[device].outcome.warnings.append(f"this is {before} under another name or address")
            if not self.wish.dry_run:
                entry = dataclasses.replace(ledger.entry(before), device=device)
                ledger.forget(before)
                ledger.put(entry)

    def _meet(self, worker: Worker) -> None:
        """Collect room facts from a device that is already running."""
        plan = self.plans[worker.device]
        if plan.facts["running"] is None or plan.renew:
            return
        seen = worker.ask("look")
        if "status" in seen:
            tell(worker, seen, plan.facts)
            with self._turn:
                self.room.learn(seen)

    def _meet_guide(self, guide: Worker) -> None:
        try:
            seen = guide.ask("look")
        except DeviceFailed:
            return  # it is not part of this command; another may answer
        if "status" in seen:
            guide.outcome.facts["node_id"] = seen["status"]["node_id"]
            self.room.learn(seen)

    def _refuse_a_room_without_model(self) -> None:
        """Fail early without a model; otherwise the wait for every device would time out."""
        named = self.wish.model or any('\nmodel = "' in plan.facts["config"] for plan in self.plans.values())
        if self.plans and not named and not self.room.seeds:
            raise LocalError("no node runs yet, so the room needs a model: pass --model smollm2-135m, for example")

    def _judge(self, worker: Worker) -> None:
        """Check that the device can be a node, and plan its installation and settings."""
        plan = self.plans[worker.device]
        facts = plan.facts
        worker.outcome.facts |= {"service": facts["service"], "privilege": facts["privilege"]}
        plan.extra = extra_for(self.wish, facts, gguf_room=self.room.gguf)
        plan.stamp = self._installer.stamp(plan.extra)
        if plan.to_install and facts["disk_free_mb"] < DISK_MB[plan.extra]:
            raise DeviceFailed(f"{facts['disk_free_mb']} MB of disk are free, {DISK_MB[plan.extra]} are needed")
        plan.text = self._settings(worker.device, facts["config"])
        if facts["boot_warning"]:
            worker.outcome.warnings.append(facts["boot_warning"])
        worker.outcome.warnings += [step["text"] for step in plan.preparations if step["state"] == "warn"]

    def _settings(self, device: Device, before: str) -> str:
        wanted = settings.settings(
            device, model=self.wish.model, flags=self.wish.flags, seeds=self.room.seeds, before=before
        )
        return settings.text_of(wanted)

    def _say(self, worker: Worker) -> None:
        """List the planned changes for --dry-run."""
        plan = self.plans[worker.device]
        facts, key = plan.facts, self.fleet.ledger.key
        changes = [step["text"] for step in plan.preparations if step["state"] == "todo"]
        if plan.to_install:
            changes.append(f"install {plan.to_install}")
        if not facts["key"] or (key and facts["key"] != key_hash("\n".join(key))):
            changes.append("replace the mesh key" if facts["key"] else "write the mesh key")
        if plan.renew:
            changes.append(f"give it an identity of its own (it has that of {plan.renew})")
        if facts["config"] != plan.text:
            changes.append(f"write meshd.toml: {', '.join(plan.text.splitlines()[1:]) or 'no settings'}")
        if not facts["installed"]:
            changes.append(f"install the boot service ({facts['service']}, as {facts['privilege']})")
        if changes or facts["untold"] or facts["running"] is None:
            changes.append("restart meshd" if facts["running"] else "start meshd")
        worker.outcome.changes += changes

    # --- changing -----------------------------------------------------------------------------------------------------

    def _compile(self, worker: Worker) -> None:
        plan = self.plans[worker.device]
        if plan.to_install:
            self._installer.compile(worker, plan.facts, plan.extra)

    def _install(self, worker: Worker) -> None:
        plan = self.plans[worker.device]
        steps = {step.name: step for step in self._preparations(worker.device)}
        for found in plan.preparations:
            if found["state"] == "todo":
                worker.doing(found["text"])
                worker.ask("prepare", preparation=steps[found["name"]].json(), timeout_s=900)
                worker.did(found["text"])
        if not plan.to_install:
            return
        about = self._installer.build(worker, plan.facts, plan.extra)
        plan.lacking = about["warning"]
        if plan.lacking and plan.facts["stamp"] == plan.stamp:
            return  # nothing changed
        worker.ask("switch", stamp=plan.stamp)
        worker.did(f"installed meshd {about['version']}{_WITH[plan.extra if about['engine'] else '']}")
        plan.dirty = True

    def _join(self, worker: Worker) -> None:
        plan = self.plans[worker.device]
        self._give_key(worker, plan)
        if plan.renew:
            answer = worker.ask("identity", renew=True)
            worker.did(f"new identity {answer['node_id'][:8]}: it had that of {plan.renew}")
            plan.dirty = True
        self._give_settings(worker, plan)
        if not plan.facts["installed"]:
            worker.did(f"boot service: {worker.ask('install_service')['service']}, as {plan.facts['privilege']}")
            plan.dirty = True
        seen = self._bring_up(worker, plan)
        tell(worker, seen, plan.facts)
        with self._turn:
            self.room.learn(seen)
            remember(self.fleet.ledger, worker)
        if plan.lacking:
            raise DeviceFailed(f"it serves no layers, for lack of {ENGINE_NAMES[plan.extra]}: {plan.lacking}; {_AGAIN}")
        layers = seen["status"]["layers"]
        worker.doing(f"serves {'..'.join(map(str, layers)) if layers else 'no layers'}")

    def _give_key(self, worker: Worker, plan: DevicePlan) -> None:
        """Install the mesh key: the ledger's, else the device's own, else a new one. The first device decides for all."""
        ledger = self.fleet.ledger
        with self._turn:
            if not ledger.key:
                ledger.set_key(worker.ask("get_key" if plan.facts["key"] else "new_key")["lines"])
        if plan.facts["key"] == key_hash("\n".join(ledger.key)):
            return
        worker.ask("set_key", lines=ledger.key, name=False)
        worker.did("replaced the mesh key" if plan.facts["key"] else "wrote the mesh key")
        plan.dirty = True

    def _give_settings(self, worker: Worker, plan: DevicePlan) -> None:
        if not plan.facts["config"]:
            plan.text = self._settings(worker.device, "")  # use the devices running by now as seeds
        if plan.facts["config"] != plan.text:
            worker.ask("set_config", text=plan.text)
            worker.did("wrote meshd.toml")
            plan.dirty = True

    def _bring_up(self, worker: Worker, plan: DevicePlan) -> dict[str, Any]:
        """Start or restart the node as needed. Return its ``look`` response once it serves and a peer has admitted it."""
        version, others = self.cargo.version, [*self.fleet.workers, *self.guides]
        before = None
        if plan.facts["running"] is not None and not plan.renew and plan.dirty:
            with self._turn:  # already serving: rolling restart, as in an upgrade
                seen = rolling.restart(worker, self.fleet, version=version, accept_gap=self.wish.accept_gap)
            worker.did("restarted")
            return seen
        if plan.facts["running"] is None or plan.renew:
            with self._turn:  # one election at a time
                self._suggest_range(worker, plan)
                worker.doing("starting")
                before = worker.ask("restart")["before"]
                worker.did("started")
                self._wait_for_claim(worker)
        worker.doing("waiting until it serves")
        seen = came_up(worker, version=version, before=before, wait_s=self.fleet.wait_s)
        rolling.wait_until_admitted(worker, others, seen, self.fleet.wait_s)
        return seen

    def _suggest_range(self, worker: Worker, plan: DevicePlan) -> None:
        """Choose a new device's initial range by election, falling back to round-robin over the held ranges.

        It is stored as the last held range, so the device can still move later.
        """
        held_before = plan.facts["range"] and not plan.renew
        if held_before or worker.device.layers not in (None, "auto") or not self.room.http or not self.room.digest:
            return
        try:
            layers = worker.ask("elect", seed=self.room.http, capacity_mb=worker.device.capacity_mb)["layers"]
        except DeviceFailed as failed:
            if "too small" in str(failed):
                worker.outcome.warnings.append(f"an entry without layers: {failed}")
                return
            layers = self.room.in_turn()
            if layers is None:
                return  # the daemon elects for itself
            worker.outcome.warnings.append(f"the room could not be asked ({failed}); took a range in turn")
        worker.ask("set_range", digest=self.room.digest, layers=layers)

    def _wait_for_claim(self, worker: Worker) -> None:
        """Wait for the device's claim, so that the next election counts it. Give up on a slow one (a download)."""

        def settled() -> bool:
            seen = worker.ask("look")
            me = seen.get("self") or {}
            return bool(me) and bool(me["layers"] or me["loading"] or has_place(seen["status"]))

        try:
            until(settled, min(SETTLE_S, self.fleet.wait_s), lambda: "no claim")
        except DeviceFailed:
            return


def _disk(facts: dict[str, Any]) -> Disk:
    return Disk(facts["identity"], tuple(facts["macs"]))


def extra_for(wish: Wish, facts: dict[str, Any], *, gguf_room: bool = False) -> str:
    """Return the pip extra for the requested engine, else for a usable one, else "". The hash model needs none."""
    rehearsal = (wish.model or "").startswith("hash:") or (wish.model is None and 'model = "hash:' in facts["config"])
    gguf = wish.gguf
    if gguf is None:
        as_before = gguf_room or (facts["environment"] or {}).get("extra") == "gguf"
        gguf = bool(_GGUF_NAME.search(wish.model)) if wish.model else as_before
    torch_fits = facts["arch"] in ENGINE_ARCHS and facts["ram_mb"] >= ENGINE_RAM_MB and not facts["termux"]
    wanted = (gguf or (torch_fits and not rehearsal)) if wish.engine is None else wish.engine
    return ("gguf" if gguf else "engine") if wanted else ""


class Installer:
    """Builds environments on devices without affecting running daemons. ``place`` is this run's scratch folder."""

    def __init__(self, wish: Wish, cargo: Cargo, ledger: Ledger, place: Path) -> None:
        self._wish, self._cargo, self._place = wish, cargo, place
        self._llama = LlamaBuilds(ledger.folder / "wheels", cargo)
        self._packing = threading.Lock()

    def stamp(self, extra: str) -> str:
        return self._cargo.stamp(extra=extra, system_site_packages=self._wish.system_site_packages)

    def compile(self, worker: Worker, facts: dict[str, Any], extra: str) -> None:
        """Compile llama.cpp if needed. Call this for all devices before any `build`."""
        if self._compiles(extra):
            self._llama.compile(worker, facts)

    def _compiles(self, extra: str) -> bool:
        """Return whether to compile llama.cpp. With ``--wheels``, pip is offline and uses the supplied wheels."""
        return extra == "gguf" and not self._wish.offline

    def build(self, worker: Worker, facts: dict[str, Any], extra: str) -> dict[str, Any]:
        """Build an environment and return its metadata. Raises DeviceFailed if the device would lose its engine."""
        beside = [self._llama.wheel(facts)] if self._compiles(extra) else []
        with self._packing:
            payload = self._cargo.pack(facts["arch"], self._place, beside)
        stamp, engine = self.stamp(extra), ENGINE_NAMES.get(extra)
        worker.doing(f"installing meshd {self._cargo.version}{f' and {engine} (a few minutes)' if engine else ''}")
        about = worker.ask(
            "build",
            payload=payload,
            timeout_s=3900,
            stamp=stamp,
            wheel=self._cargo.own.name,
            extra=extra,
            beside=[wheel.name for wheel in beside],
            offline=self._wish.offline,
            system_site_packages=self._wish.system_site_packages,
        )
        if about["warning"] and (facts["environment"] or {}).get("engine"):
            raise DeviceFailed(f"it keeps {facts['stamp']}: no {engine} for {stamp}: {about['warning']}; {_AGAIN}")
        return about


def remember(ledger: Ledger, worker: Worker) -> None:
    """Record a serving device in the ledger."""
    facts = worker.outcome.facts
    disk = _disk(worker.ask("facts", preparations=[])["facts"])
    ledger.put(LedgerEntry(worker.device, facts["node_id"], facts["name"], disk.identity, disk.macs))
    ledger.save()
