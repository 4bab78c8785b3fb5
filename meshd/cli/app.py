"""The typer application: the command table and hints for usage errors."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Sequence
from typing import Annotated, Final

import typer

from meshd import __version__
from meshd.cli import install
from meshd.cli.chat import ask
from meshd.cli.demo import command as demo
from meshd.cli.device import control, identity, lifecycle, remote, service
from meshd.cli.help import GroupedHelp
from meshd.cli.launch.command import launch
from meshd.cli.measuring import bench, plan, selftest
from meshd.cli.models import cache, copy, list_models, ps, rm, run_model, search, show, stop, verify
from meshd.cli.pulling import pull, qspec
from meshd.cli.room import dashboard, doctor, invite, keys, tables, upgrade
from meshd.cli.shared.reach import REMOVING_A_DEVICE
from meshd.errors import UsageError

_COMMAND_SUGGESTIONS: Final = {  # This maps other servers' command names to their meshd equivalents.
    "serve": "meshd start --model NAME",
    "up": "meshd start",
    "update": "meshd upgrade",
    "log": "meshd logs",
    "find": "meshd search WORDS",
    "create": "meshd pull FILE",
    "unload": "meshd stop MODEL",
    "nodes": "meshd peers",
    "devices": "meshd peers",
    "copy": "meshd cp SOURCE DESTINATION",
    **dict.fromkeys(("remove", "delete", "del"), f"meshd rm MODEL for a model. {REMOVING_A_DEVICE}"),
    **dict.fromkeys(("kick", "evict", "forget", "ban"), f"meshd leave. {REMOVING_A_DEVICE}"),
}

app = typer.Typer(
    name="meshd",
    cls=GroupedHelp,
    help="Run language models across several devices. Each device runs a node, and the nodes form a room (meshd's word"
    " for a cluster).\n\nTo begin: meshd run smollm2-135m",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    # Every command accepts spellings such as --Max_Tokens for --max-tokens, and -h for --help.
    context_settings={
        "token_normalize_func": lambda word: word.lower().replace("_", "-"),
        "help_option_names": ["--help", "-h"],
    },
)


def _version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"meshd {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    show_version: Annotated[
        bool, typer.Option("--version", "-v", callback=_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    del show_version


@app.command(
    "start",
    help="Run this device's node in the foreground.",
    context_settings={"ignore_unknown_options": True, "allow_extra_args": True},
    add_help_option=False,
)
def _start() -> None:
    # This entry exists only for `meshd --help`. `meshd.cli.run` handles `start` before typer is imported.
    raise UsageError("start comes first: meshd start …")


app.command("run", short_help="Download a model, load it and chat.")(run_model.run)
app.command("search", short_help="Find models, and see which fit the room.")(search.search)
app.command("show", short_help="Show a model's size, context length, capabilities and licence.")(show.show)
app.command("list")(list_models.list_models)
app.command("ls", hidden=True)(list_models.list_models)
app.command("ps")(ps.ps)
app.command("stop", short_help="Unload a model, or stop this device's node.")(stop.stop)
app.command("demo", short_help="Show four nodes organise themselves and survive failures.")(demo.demo)
app.command("ask", short_help="Send one prompt and print the response.")(ask.ask)
app.command("chat", short_help="Chat with a running model.")(ask.chat)
app.command("launch", short_help="Start Claude Code, Codex, opencode or aider on the room's model.")(launch)
app.command("invite", short_help="Invite a device to the room, or share a chat link.")(invite.invite)
app.command("join", short_help="Join a room with an invite.")(invite.join)
app.command("doing", hidden=True)(invite.doing)
app.command("leave", short_help="Leave the room; rejoining takes a new invite.")(lifecycle.leave)
app.command("logs", short_help="Print the log of this or another node.")(lifecycle.logs)
app.command("restart", short_help="Restart this device's node.")(lifecycle.restart)
app.command("upgrade", short_help="Upgrade this device, or the whole room.")(upgrade.upgrade)
app.command("install", short_help="Install an inference engine: gguf (llama.cpp) or torch.")(install.install)
app.command("uninstall", short_help="Remove meshd from this device.")(install.uninstall)
app.command("peers")(tables.peers)
app.command("hive")(tables.hive)
app.command("routes", short_help="Show which nodes requests pass through, and how fast.")(tables.routes)
app.command("status")(tables.status)
app.command("wait", short_help="Wait until the room can serve requests.")(control.wait)
app.command("pull", short_help="Download a model, or import a file.")(pull.pull)
app.command("models")(list_models.models)
app.command("rm")(rm.remove)
app.command("cp", short_help="Give a model a second name.")(copy.copy)
app.command("verify", short_help="Check the stored models for corruption, and repair them.")(verify.verify)
app.command("cache", short_help="Show or clear the prompt cache on disk.")(cache.cache)
app.command("qspec", hidden=True)(qspec.qspec)
app.command("bench", short_help="Measure the room's latency and throughput.")(bench.bench)
app.command("selftest", short_help="Test this device's engine and GPUs, and print a report.")(selftest.selftest)
app.command("elect", hidden=True)(plan.elect)
app.command("plan", short_help="Preview how a model would be split across devices.")(plan.plan)
app.command("drain")(control.drain)
app.command("resume")(control.resume)
app.command("doctor")(doctor.doctor)
app.command("dashboard")(dashboard.dashboard)
app.add_typer(keys.app, name="key")
app.add_typer(remote.app, name="remote")
app.add_typer(service.app, name="service")
app.add_typer(identity.app, name="identity")


def _as_flags(argv: Sequence[str]) -> list[str]:
    """Normalise arguments for typer: ``help ask`` to ``ask --help``, ``-url`` to ``--url`` (no long flag has one dash)."""
    words = list(argv)
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    if words[:1] == ["version"]:
        words[0] = "--version"
    end = words.index("--") if "--" in words else len(words)
    return [re.sub(r"^-(?=[a-z][a-z_-]+(=|$))", "--", word) for word in words[:end]] + words[end:]


def _usage_hint(command: str, message: str, takes: Collection[str]) -> str:
    """Return a hint for a usage error. `takes` lists the command's flags and positional arguments."""
    if unknown := re.search(r"^No such command '(.+?)'", message):
        other = _COMMAND_SUGGESTIONS.get(unknown[1].lower())
        return f": use {other}" if other else ""
    option = re.search(r"^No such option\W+?(-+\w*)", message)
    if option and command == "meshd launch":
        return ": the agent's own flags go after --"
    if option and option[1] == "--url" and "--state-dir" in takes:
        return ": this command works on the files of this device, so run it there; a node is given as --state-dir DIR"
    found = re.search(r"unexpected extra argument.*? \((.+)\)$", message)
    return _extra_argument_hint(command, found[1], takes) if found else ""


def _extra_argument_hint(command: str, extra: str, takes: Collection[str]) -> str:
    if command == "meshd leave":
        return f". Nothing has changed: this command removes only the device that runs it. {REMOVING_A_DEVICE}"
    if re.search(r"://|^\S+:\d+$", extra):
        return ": an address is given as --url ADDRESS"
    if all(name.startswith("-") for name in takes):
        return f": it takes flags only; a node is given as {'--url ADDRESS' if '--url' in takes else '--state-dir DIR'}"
    return ": put text with spaces into quotes" + (
        "; to choose a model, use --model NAME" if "--model" in takes else ""
    )


def run_app(argv: list[str]) -> int:
    """Run one command and return its exit status. MeshdError propagates."""
    try:
        status = app(args=_as_flags(argv), prog_name="meshd", standalone_mode=False)
    except typer.Abort:
        return 130
    except SystemExit as gone:
        # typer and rich exit with 1 on a broken pipe; let run() choose the status.
        if isinstance(gone.__context__, BrokenPipeError):
            raise gone.__context__ from None
        raise
    except typer.TyperException as wrong:
        message = str(wrong.format_message())
        if "\n" in message:  # No command was given, so the message is the full help text.
            print(message, file=sys.stderr)
            return 2
        context = getattr(wrong, "ctx", None)
        command = context.command_path if context else "meshd"
        remedy = _usage_hint(
            command, message, [name for param in context.command.params for name in param.opts] if context else []
        )
        message, _, near = message.rstrip(".").partition(". Did you mean ")
        if near and not remedy:
            raise UsageError(f"{message}; did you mean {near}") from None
        raise UsageError(f"{message}{remedy}; see {command} --help") from None
    return status if isinstance(status, int) else 0
