"""The entry point of `mass-equip`.

The exit status is 0 on success, 1 if a device failed or the room cannot serve requests, and 2 for a usage error.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import io
import json
import shlex
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TextIO

from meshd import user_text
from meshd.errors import LocalError, MeshdError, UsageError
from meshd.fleet import arguments, report
from meshd.fleet.actions import operations, rotate
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.actions.remove import remove
from meshd.fleet.actions.upgrade import Upgrade
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, alone, default_folder
from meshd.fleet.lists.files import gather
from meshd.fleet.lists.rows import KEYS
from meshd.fleet.packages import wheels
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.ssh import SshSession
from meshd.fleet.work import Fleet, barred_note
from meshd.system.terminal import filter_terminals

_COMMANDS_WITHOUT_LOCK: Final = ("status", "logs", "run", "key")
_COMMANDS_THAT_SEND_KEYS: Final = ("equip", "upgrade", "rotate-key")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status. Errors are one line on stderr."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # The terminal may be unable to encode a host name.
    filter_terminals()
    changes = False
    try:
        options = arguments.parse(sys.argv[1:] if argv is None else argv)
        folder, changes = (
            options.fleet or default_folder(),
            not (options.dry_run or options.command in _COMMANDS_WITHOUT_LOCK),
        )
        with alone(folder) if changes else contextlib.nullcontext():
            return _run(options, Ledger.load(folder))
    except MeshdError as error:
        _print([f"mass-equip: {error.message}"], sys.stderr)
        return 2 if isinstance(error, UsageError) else 1
    except OSError as error:  # The disk may be full, for example.
        _print([f"mass-equip: {error}"], sys.stderr)
        return 1
    except KeyboardInterrupt:
        _print(["mass-equip: interrupted; run the same command again to finish"] if changes else [], sys.stderr)
        return 130


def _print(lines: Sequence[str], stream: TextIO | None = None) -> None:
    out = stream or sys.stdout
    out.write("".join(f"{line}\n" for line in lines))
    out.flush()


def _run(options: argparse.Namespace, ledger: Ledger) -> int:
    devices = _devices(options, ledger)
    if options.command in ("equip", "upgrade"):
        arguments.remember(options, ledger)
        if flags := arguments.recalled(options, ledger, devices):
            _print([f"using {flags}"], sys.stderr)
    if options.command == "remove" and not (options.words or options.file or options.all or options.dry_run):
        _confirm_removal(devices, purge=options.purge)
    with tempfile.TemporaryDirectory(prefix="mass-equip-") as place, contextlib.closing(SshSession()) as session:
        fleet = Fleet(devices, session.asker, ledger, parallel=options.parallel, wait_s=options.wait)
        if options.command == "key":
            return _print_key(fleet, options)
        lines, stopped = [], ""
        try:
            with fleet.progress.shown():
                lines = _dispatch(fleet, session, options, Path(place))
        except LocalError as error:
            stopped = error.message
        _report(fleet, options, lines, stopped)
        if options.follow:
            operations.follow(fleet, options.lines, _print)
        return 1 if stopped or any(outcome.error for outcome in fleet.outcomes) else 0


def _devices(options: argparse.Namespace, ledger: Ledger) -> list[Device]:
    arguments.refuse_commands(options.words, ledger)
    ignored: list[str] = []
    named = gather(options.words, options.file, ignored)
    if options.file:
        _show_list(str(options.file), named)
    if ignored:
        _print([f"  ignored columns: {', '.join(ignored)} (known: {', '.join(KEYS)})"], sys.stderr)
    # Include the whole fleet, because a device without the new key would be locked out.
    if options.command == "rotate-key":
        named = [*ledger.devices, *named]
    devices = arguments.devices_meant(named, options, ledger)
    if options.barred and (lost := rotate.barred_id(ledger, options.barred)[1]):
        devices = [device for device in devices if device.where != lost.where]
    if not devices:
        remedy = "a list is given with -f, -i is the SSH key" if options.identity else "see mass-equip --help"
        raise UsageError(f"no device is named, and none was equipped from here yet; {remedy}")
    return (
        _not_barred(devices, ledger) if options.command in _COMMANDS_THAT_SEND_KEYS and not options.readmit else devices
    )


def _not_barred(devices: Sequence[Device], ledger: Ledger) -> list[Device]:
    """Filter out the devices that `rotate-key --except` has banned, which an outdated device list may still include."""
    notes = {device: f"{device} {barred_note(device)}" for device in devices if ledger.bars(device)}
    if len(notes) == len(devices):
        raise LocalError(notes[devices[0]])
    _print([f"left out: {note}" for note in notes.values()], sys.stderr)
    return [device for device in devices if device not in notes]


def _show_list(source: str, devices: Sequence[Device]) -> None:
    most = shutil.get_terminal_size().lines // 2 if sys.stderr.isatty() else len(devices)
    _print(report.understood(source, devices, most), sys.stderr)


def _confirm_removal(devices: Sequence[Device], *, purge: bool) -> None:
    if sys.stdin is None or not sys.stdin.isatty():  # A script with an empty $HOST must not remove the whole fleet.
        raise UsageError("remove: no device is named; name the devices to remove, or pass --all for the whole fleet")
    _show_list("the whole fleet", devices)
    sys.stderr.write(f"Remove meshd{', its identities and its models' if purge else ''} from all of them? [y/N] ")
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise LocalError("nothing was removed; name the devices to remove, or pass --all")


def _dispatch(fleet: Fleet, session: SshSession, options: argparse.Namespace, place: Path) -> list[str]:
    """Run the command, and return the lines that it adds to the report."""
    folder = fleet.ledger.wheels if options.command in ("equip", "upgrade") else ""
    supplied = wheels.supplied(Path(folder)) if folder else []
    session.connect(worker.device for worker in fleet.workers)
    match options.command:
        case "equip" | "upgrade":
            _install(fleet, options, supplied, place)
        case "status":
            operations.status(fleet)
        case "restart":
            operations.restart(fleet, accept_gap=options.accept_gap, dry_run=options.dry_run)
        case "logs":
            return operations.logs(fleet, options.lines)
        case "run":
            return operations.run(fleet, options.script, dry_run=options.dry_run)
        case "rotate-key":
            return _rotate(fleet, options)
        case "remove":
            accept_gap = options.accept_gap or not (options.words or options.file)
            remove(fleet, accept_gap=accept_gap, purge=options.purge, forget=options.forget, dry_run=options.dry_run)
    return []


def _install(fleet: Fleet, options: argparse.Namespace, supplied: list[Path], place: Path) -> None:
    ledger = fleet.ledger
    install_options = InstallOptions(
        model=options.model,
        flags=tuple(user_text.split_words(ledger.flags)),
        gguf=options.gguf,
        offline=bool(ledger.wheels),
        system_site_packages=ledger.system_site_packages,
        dry_run=options.dry_run,
        accept_gap=options.accept_gap,
        downgrade=options.downgrade,
        readmit=options.readmit,
    )
    cargo = wheels.load(supplied, place, ledger.folder / "wheels")
    if options.command == "upgrade":
        Upgrade(fleet, install_options, cargo, place).run()
    else:
        EquipRun(fleet, install_options, cargo, place).run()


def _rotate(fleet: Fleet, options: argparse.Namespace) -> list[str]:
    ledger = fleet.ledger
    if options.read:
        rotate.replace_read_key(fleet, dry_run=options.dry_run)
        return [f"monitoring needs the new read key: {_own(options, 'key --read')}"]
    barred = rotate.barred_id(ledger, options.barred)[0] if options.barred else ""
    rotate.Rotation(fleet, barred, grace_s=options.grace, dry_run=options.dry_run).run()
    lines = [
        f"clients and dashboards on other machines need the new API key: {_own(options, 'key')}",
        (
            "invites and chat-only links made with the old key no longer work; a node outside this fleet needs "
            "a new invite"
        ),
        "unchanged: the read key for monitoring, keys of --api-key-file, and callers on a device itself",
    ]
    if barred and ledger.read_key:
        lines.append(
            "the barred device has the read key, so it can still see the room's status; to replace that key: "
            f"{_own(options, 'rotate-key --read')}"
        )
    return lines


def _own(options: argparse.Namespace, words: str) -> str:
    """Return a mass-equip command for this fleet, as the user can paste it."""
    called = sys.argv[0]
    program = called if called.endswith("mass-equip") and called != shutil.which("mass-equip") else "mass-equip"
    return shlex.join([program, *words.split(), *(["--fleet", str(options.fleet)] if options.fleet else [])])


def _print_key(fleet: Fleet, options: argparse.Namespace) -> int:
    if not (fleet.ledger.read_key if options.read else fleet.ledger.key):
        raise LocalError(f"this fleet has no such key yet; `{_own(options, 'equip')}` makes it")
    key = fleet.ledger.read_key if options.read else operations.api_key(fleet)
    _print([json.dumps({"key": key}) if options.json else key])
    return 0


def _report(fleet: Fleet, options: argparse.Namespace, lines: list[str], stopped: str) -> None:
    outcomes, command = fleet.outcomes, options.command
    room = report.room(fleet.view, _own(options, "key")) if fleet.view else None
    if options.json:
        more = {"room": dataclasses.asdict(room) if room else None, "notes": lines if command == "rotate-key" else []}
        _print([report.document(command, outcomes, dry_run=options.dry_run, stopped=stopped or None, **more)])
        return
    if command == "logs" or (command == "run" and not options.dry_run):
        _print(lines)
        if sys.stderr.isatty():  # Without a terminal, the progress output has already shown these errors.
            _print([f"{each.device}: FAILED: {each.error}" for each in outcomes if each.error], sys.stderr)
    else:
        _print([*_results(fleet, options, bool(stopped)), *lines, *([report.room_line(room)] if room else [])])
    if stopped:
        _print([f"mass-equip: {stopped}"], sys.stderr)


def _results(fleet: Fleet, options: argparse.Namespace, stopped: bool) -> list[str]:
    outcomes = fleet.outcomes
    text = report.table(outcomes, dry_run=options.dry_run, stopped=stopped)
    if sys.stdout.isatty() and text.count("\n") + 4 > shutil.get_terminal_size().lines:
        # The table is too tall, so group similar results. `status` still shows a row for each healthy node.
        rows = [each for each in outcomes if options.command == "status" and not each.error]
        rest = report.grouped([each for each in outcomes if each not in rows], dry_run=options.dry_run, stopped=stopped)
        text = f"{report.table(rows)}\n{rest}".strip("\n")
    failed = sum(bool(outcome.error) for outcome in outcomes)
    changed = sum(bool(outcome.changes) for outcome in outcomes)
    if changed or failed:
        what = "would change" if options.dry_run else "changed"
        return [text, f"{report.counted(len(outcomes), 'device')}: {changed} {what}, {failed} failed"]
    return [text] if options.command == "status" or stopped else [text, "nothing to change"]
