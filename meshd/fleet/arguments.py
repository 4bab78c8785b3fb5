"""Parses the flags of `mass-equip` and merges them with the options saved in the ledger. Raises UsageError."""

from __future__ import annotations

import argparse
import dataclasses
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NoReturn

from meshd import __version__, user_text
from meshd.errors import UsageError
from meshd.fleet.hosts import COMMANDS, Device, DeviceOptions, settings_of
from meshd.fleet.ledger import Ledger, default_folder
from meshd.fleet.packages.software import engines_of

_ABOUT: Final = """\
Install and manage meshd over SSH, so that machines form one room (a cluster).
If no device is named, a command applies to all that were set up from here.

commands:
  equip (default)   install, configure and start; run it again to repair
  status            show every node and the room
  upgrade           install this meshd, restarting one device at a time
  restart           restart one device at a time
  logs              print the logs, merged by time
  run -- COMMAND    run a command on every device
  key               print the API key
  rotate-key        change the mesh key without downtime
  remove            uninstall meshd from the devices
"""
# These options apply only to some subcommands. Each maps to its flag and the subcommands that accept it.
_ONLY_WITH: Final = {
    "barred": ("--except", ["rotate-key"]),
    "read": ("--read", ["key", "rotate-key"]),
    "follow": ("--follow", ["logs"]),
    "all": ("--all", ["remove"]),
    "readmit": ("--readmit", ["equip"]),
}
_TWO_ENGINES: Final = (
    "--model: these names need torch and llama.cpp, but a device gets one engine;"
    " name models of one kind, or choose the engine with --gguf or --no-gguf"
)
# This maps other tools' command names to ours, for "did you mean" hints.
_SYNONYMS: Final = {
    "add": "equip",
    "install": "equip",
    "repair": "equip",
    "start": "equip",
    "update": "upgrade",
    "list": "status",
    "ls": "status",
    "rm": "remove",
    "delete": "remove",
    "uninstall": "remove",
    "stop": "remove",
    "exec": "run",
    "help": "--help",
}


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        if message.startswith("argument --flags: expected"):
            message += ", joined to it as in --flags='--no-mdns'"
        raise UsageError(f"{message}; see mass-equip --help")


def _seconds(text: str) -> float:
    try:
        seconds = user_text.parse_seconds(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 0 <= seconds <= 30 * 86400:
        raise argparse.ArgumentTypeError(f"{text!r} is not between 0 and 30d")
    return seconds


def _path(text: str) -> str:
    """Make a path absolute, so that a later run from another folder can use it. An empty string stays empty."""
    return text and str(Path(text).expanduser().absolute())


def _parser() -> argparse.ArgumentParser:
    parser = _Parser(
        prog="mass-equip",
        usage="mass-equip [COMMAND] [USER@HOST[:PORT] ...] [-f FILE] [options]",
        description=_ABOUT,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    switch = argparse.BooleanOptionalAction
    add = parser.add_argument
    add("words", nargs="*", metavar="USER@HOST[:PORT]", help="devices; the first word may be a command")
    add("--version", action="version", version=f"mass-equip {__version__}")
    add("-f", dest="file", type=Path, metavar="FILE", help="a list of devices: lines, CSV, Ansible's INI or TOML")
    add("--parallel", type=int, default=8, metavar="N", help="number of devices to change in parallel (default: 8)")
    add("--wait", type=_seconds, default=600, metavar="S", help="timeout for startup or a command (default: 600)")
    add("--fleet", type=Path, metavar="DIR", help=f"inventory folder (default: {default_folder()})")
    add("--dry-run", action="store_true", help="show every change, make none")
    add("--json", action="store_true", help="print one JSON document on stdout")

    add = parser.add_argument_group(
        "remembered by equip and upgrade", "An empty value (--jump '') clears a saved one."
    ).add_argument
    add("--model", metavar="M", help="the model to serve")
    add("--flags", metavar="TEXT", help="flags of meshd start for all devices, as one quoted argument")
    add(
        "--wheels",
        type=_path,
        metavar="DIR",
        help="install from this folder of Python packages (wheels), without the network",
    )
    add("--engine", action=switch, help="install an inference engine (default: where it can be used)")
    add("--gguf", action=switch, help="use llama.cpp instead of torch (default: for a GGUF, and for a short name)")
    add("--system-site-packages", action=switch, help="use system packages, such as a Jetson's own torch")
    add("--python", metavar="PATH", help="the Python to use on the devices (default: the first of at least 3.11)")
    add("--jump", metavar="HOST", help="reach the devices through this one (ssh -J)")
    add("-i", dest="identity", type=_path, metavar="FILE", help="the SSH key to use")

    add = parser.add_argument_group("for some commands").add_argument
    add(
        "--accept-gap",
        action="store_true",
        help="restart or remove a device even if no other device has its part of the model; requests may fail",
    )
    add("--downgrade", action="store_true", help="equip, upgrade: replace a newer meshd")
    add("-n", "--lines", type=int, default=20, metavar="N", help="logs: lines per device (default: 20)")
    add("--follow", action="store_true", help="logs: keep printing new lines")
    add("--read", action="store_true", help="key, rotate-key: the read-only key for monitoring")
    add("--except", dest="barred", metavar="NODE", help="rotate-key: block this node and give it no new key")
    add("--readmit", action="store_true", help="equip: readmit the named devices after rotate-key --except")
    add(
        "--grace",
        type=_seconds,
        default=10,
        metavar="S",
        help="rotate-key: seconds for which clients may still use the old key (default: 10)",
    )
    add("--all", action="store_true", help="remove: the whole fleet, without asking")
    add("--purge", action="store_true", help="remove: also delete the identity and the models")
    add("--forget", action="store_true", help="remove: also drop unreachable devices from the inventory")
    return parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line.

    In the result, ``command`` is the subcommand (default: equip), ``words`` lists the devices, and ``script`` is the
    remote command for `mass-equip run`.
    """
    split = argv.index("--") if "--" in argv else len(argv)
    parser = _parser()
    options, rest = parser.parse_known_intermixed_args(_plain_flags(argv[:split]))
    options.command = options.words.pop(0) if options.words[:1] and options.words[0] in COMMANDS else "equip"
    options.script = list(argv[split + 1 :])
    if options.command != "run":
        options.words += options.script
    elif not options.script:
        raise UsageError("run: the command follows --, as in: mass-equip run -- uptime")
    if rest:
        flags = [flag for action in parser._actions for flag in action.option_strings]
        near = user_text.did_you_mean(rest[0].partition("=")[0], flags)
        raise UsageError(f"unknown flag {rest[0]}{near or '; see mass-equip --help'}")
    for name, (flag, commands) in _ONLY_WITH.items():
        if getattr(options, name) and options.command not in commands:
            raise UsageError(f"{flag}: only with {' or '.join(commands)}")
    undecided = options.command == "equip" and options.gguf is None and options.engine is not False
    mistakes = {
        f"-i: no file {options.identity}": options.identity and not Path(options.identity).is_file(),
        "--except: the name is empty, so nobody would be barred; name the device to block": options.barred == "",
        "--readmit: name the barred device, without a list": options.readmit and (options.file or not options.words),
        "--parallel: at least 1 device is needed": options.parallel < 1,
        "--lines: at least 1 line is needed": options.lines < 1,
        "--all means the whole fleet; leave it out, or name no device": options.all and (options.words or options.file),
        "--follow never ends, so it cannot print one JSON document; leave out --follow or --json": options.follow
        and options.json,
        "run rotate-key --except first, then rotate-key --read; the two flags cannot be combined": options.read
        and options.barred,
        _TWO_ENGINES: undecided and engines_of(options.model or "") >= {"", "llama"},
    }
    if mistake := next((text for text, is_made in mistakes.items() if is_made), None):
        raise UsageError(mistake)
    return options


def _plain_flags(words: Sequence[str]) -> list[str]:
    """Replace typographic dashes in pasted flags with hyphens.

    The value of --flags is skipped, so that it is not mistaken for a flag of mass-equip.
    """
    return [word if before == "--flags" else user_text.plain_flag(word) for before, word in pairwise(["", *words])]


def refuse_commands(words: Sequence[str], ledger: Ledger) -> None:
    """Reject a host name that is a subcommand, or that resembles one and is not in the fleet."""
    known = {name for entry in ledger.entries for name in (entry.device.host, entry.name)}
    for word in words:
        if word in COMMANDS:
            raise UsageError(f"{word}: a command comes first; a host of this name is given as USER@{word}")
        near = user_text.did_you_mean(word, COMMANDS, likeness=0.75)
        near = f"; did you mean {_SYNONYMS[word]}?" if word in _SYNONYMS else near
        if near and word not in known and not re.search(r"[@.:\d]", word):
            raise UsageError(f"no command {word}{near} (a host of this name is given as USER@{word})")


def devices_meant(named: Sequence[Device], options: argparse.Namespace, ledger: Ledger) -> list[Device]:
    """Return the named devices (default: the whole fleet), with their settings filled in from the saved inventory.

    Options on the command line take precedence, then those in the device list, then those saved from the device's last
    run. A new device falls back to the fleet-wide options.
    """
    given = DeviceOptions(options.identity, options.jump, options.python, options.engine)
    found = {}
    for each in named or ledger.devices:
        known = ledger.find(each)
        device = each if known is None else each.at(known) if each.has_settings else known
        combined = given.over(each.options.over(ledger.options if known is None else known.options))
        found[device.where] = dataclasses.replace(device, options=combined)
        settings_of(device.flags, f"{device}: flags")
    return list(found.values())


def remember(options: argparse.Namespace, ledger: Ledger) -> None:
    """Copy the fleet-wide options into the ledger. They are saved once a device has accepted them."""
    for name in ("wheels", "system_site_packages", *(("model", "flags") if options.command == "equip" else ())):
        if getattr(options, name) is not None:
            setattr(ledger, name, getattr(options, name))
    ledger.options = DeviceOptions(options.identity, options.jump, options.python).over(ledger.options)
    try:
        settings_of(user_text.split_words(ledger.flags), "--flags")
    except ValueError as error:  # The flags contain an unclosed quote.
        raise UsageError(f"--flags: {error}") from None


def recalled(options: argparse.Namespace, ledger: Ledger, devices: Sequence[Device]) -> str:
    """Return, as text, the remembered flags that apply to this run although the command line omits them."""
    flags = [f"--wheels {ledger.wheels}"] if ledger.wheels and options.wheels is None else []
    for name, flag in (("identity", "-i"), ("jump", "--jump"), ("python", "--python")):
        if getattr(options, name) is None:
            flags += sorted({f"{flag} {value}" for device in devices if (value := getattr(device.options, name))})
    return " ".join(flags)
