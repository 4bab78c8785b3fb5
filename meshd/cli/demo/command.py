"""The command ``meshd demo``: its flags, the order of its steps, and the end of its daemons."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Annotated, Final

import typer

from meshd import system
from meshd.cli.chaos.box import Loopback, boxed
from meshd.cli.chaos.netlab import lacking
from meshd.cli.demo.chaos import inject_faults
from meshd.cli.demo.memory import DemoMemory
from meshd.cli.demo.steps import DemoRoom, Response, say
from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import ensure
from meshd.cli.shared.common import text_of
from meshd.inference.engines import ENGINES, why_not_from_disk
from meshd.models.catalog import BUILT_IN
from meshd.models.names import DEFAULT_QUANTISATION
from meshd.models.storage.store import ModelStore
from meshd.planning.footprint import Footprint
from meshd.system.python import module_command

MAX_CHAOS_S: Final = 30 * 86400.0
_TEMPLATE_TOKENS: Final = 64  # A chat template adds about this many tokens to the prompt.
# The demo uses the CPU, because failover on a GPU may change the tokens.
_FLAGS: Final = ("--threads", "1", "--device", "cpu")
DEFAULT_PROMPT = "Write a short story about a lighthouse keeper who finds a message in a bottle."


def demo(
    nodes: Annotated[int, typer.Option("--nodes", min=2, max=32, help="Number of nodes to start.")] = 4,
    chaos: Annotated[
        float,
        typer.Option(
            "--chaos",
            min=0,
            max=MAX_CHAOS_S,
            help="Seconds of random node crashes, freezes and (as root) network outages.",
        ),
    ] = 0,
    keep: Annotated[
        bool, typer.Option("--keep", help="Leave the demo's nodes running, and print commands to try on them.")
    ] = False,
    prompt: Annotated[str, typer.Option("--prompt", help="The prompt to send.")] = DEFAULT_PROMPT,
    model: Annotated[
        str | None, typer.Option("--model", help=f"Which model (pulled if absent). Default: {BUILT_IN}.")
    ] = None,
    max_tokens: Annotated[int, typer.Option("--max-tokens", min=8, help="Maximum tokens per response.")] = 64,
) -> None:
    """Start a room on this device, and check that it organises itself and survives failures.

    The nodes elect their layers, reject a faulty node, avoid a slow one, and keep their tokens while nodes are killed."""
    text_of(prompt, "--prompt")
    model = model or _default_model()
    spec, store = ensure(model)
    footprint = Footprint(spec, ModelStore(store).get(spec.name).stride if store else 1)
    memory = DemoMemory.of(footprint, len(prompt.encode()) + _TEMPLATE_TOKENS + max_tokens)
    sizes_mb, flags = memory.room_mb(nodes), (*_FLAGS, *memory.flags)
    shows_spares = not (chaos or keep or nodes == 2) and bool(memory.shards_mb(2))
    is_boxed = bool(chaos) and not keep and not lacking()
    _forget_settings()
    with _ended_by_signals(), ExitStack() as stack:

        def start(sizes_mb: Mapping[str, int], spare_disk_mb: str) -> DemoRoom:
            room = LocalRoom(model, store=store, common=(*flags, "--spare-disk-mb", spare_disk_mb))
            return DemoRoom(stack.enter_context(room), sizes_mb, prompt, max_tokens)

        say(f"starting {nodes} nodes for {spec.name}, which know only their memory and one address")
        room = start(sizes_mb, "auto" if keep else "0")
        room.add_faulty_node(memory.whole_mb)
        # The room without replicas starts now too, because both rooms spend most of their time waiting.
        has_pair = shows_spares and not why_not_from_disk(spec)
        pair = start(dict(zip(("m1", "m2"), memory.shards_mb(2), strict=True)), "auto") if has_pair else None
        _show(room, pair, prompt)
        if shows_spares and not pair:
            needed = "a GGUF model" if ENGINES["llama"].installed else "llama.cpp (`meshd install gguf`)"
            say(f"with {needed}, the demo also shows failover without a replica")
        if chaos and not is_boxed:
            typer.echo(
                "the nodes run on localhost, so only crashes and freezes are simulated; to "
                f"simulate network outages too: {lacking() or 'not with --keep'}"
            )
            inject_faults(Loopback(room.room), prompt, max_tokens, chaos)
        if keep:
            _keep(room.room)
    if is_boxed:
        say(f"starting {nodes} hosts in network namespaces")
        with _ended_by_signals(), boxed(model, sizes_mb, *flags, store=store) as box:
            inject_faults(box, prompt, max_tokens, chaos)
    if not keep:
        _suggest()


def _show(room: DemoRoom, pair: DemoRoom | None, prompt: str) -> None:
    """Run the steps in a ``room`` with replicas, and in a ``pair`` of nodes that have only spares."""
    room.wait(replicas=2)
    room.await_admission()
    typer.echo(room.election())
    say("one more node has joined, whose engine has a stuck bit")
    room.show_rejection()
    route, victim = room.sharded_route()
    say(f"asking n1 alone: {prompt}")
    expected = room.respond(["n1"], shown=True)
    room.compare_sharded(route, expected)
    room.avoid_slow_node()
    has_gap = room.can_close_gap(victim)
    say(f"repeating the request, and killing {victim} mid-response")
    typer.echo(room.fail_over(route, victim, expected, shown=True))
    with room.closing_gap(expected) if has_gap else nullcontext():
        lines = _fail_over_to_spare(pair, expected) if pair else []
    rejoining = room.restart()
    if pair:
        say("without replicas: two other nodes keep each other's layers on disk, and m2 is killed mid-response")
        typer.echo("\n".join(lines))
        pair.wait(replicas=1)
    room.wait(replicas=2)
    say(f"{', '.join((*rejoining, *(['m2'] if pair else [])))} restarted and rejoined: the room is {room.status()}")


def _fail_over_to_spare(pair: DemoRoom, expected: Response) -> list[str]:
    """Kill and restart one of two nodes, and return the lines that describe what happened."""
    pair.wait(replicas=1)
    pair.await_spares()
    lines = [pair.election(), pair.fail_over((), "m2", expected)]
    pair.restart()
    return lines


def _default_model() -> str:
    """Return the name of the demo's default model: a GGUF if llama.cpp is installed, otherwise the BF16 checkpoint.

    The format is named explicitly, because the model's name alone would match whichever format is already stored.
    """
    return f"{BUILT_IN}:{DEFAULT_QUANTISATION}" if ENGINES["llama"].installed else f"{BUILT_IN}@bf16"


def _forget_settings() -> None:
    """Unset the MESHD_* environment variables that configure this device's regular node.

    If the demo's daemons inherited them, they could join that node's room or be given too little memory.
    """
    for name in list(os.environ):
        if name.startswith("MESHD_") and not name.startswith(("MESHD_ROUTE_", "MESHD_TRACEBACK")):
            del os.environ[name]


def _command() -> str:
    """Return the shell command that runs meshd, which is not on the PATH after `make demo`."""
    if shutil.which("meshd"):
        return "meshd"
    is_module = sys.argv[0].endswith(".py")
    return shlex.join(module_command("meshd") if is_module else sys.argv[:1])


def _suggest() -> None:
    say("the demo has finished; next, keep a room running, inject random faults, or chat")
    for words in ("demo --keep", "demo --chaos 30", f"run {BUILT_IN}"):
        typer.echo(f"  {_command()} {words}")


@contextmanager
def _ended_by_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the daemons do not outlive this process.

    Ignored signals (nohup) stay ignored.
    """

    def end(*_: object) -> None:
        raise KeyboardInterrupt

    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, system.HANG_UP)}
    for number, handler in before.items():
        if handler is not signal.SIG_IGN:
            signal.signal(number, end)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _keep(room: LocalRoom) -> None:
    first, last = (node.url for node in (room.nodes["n1"], list(room.nodes.values())[-1]))
    say("the room keeps running until Ctrl-C; try")
    typer.echo(f"  curl -s {first}/mesh/hive")
    typer.echo(f'  curl -s {last}/chain -d \'{{"prompt": "The capital of France is", "max_tokens": 8}}\'')
    typer.echo(f"  {_command()} ask --url {first} --url {last} --show-route 'Why is the sky blue?'")
    typer.echo(f"  {_command()} peers --watch --url {first}")
    typer.echo(f"to kill {', '.join(room.nodes)}, in that order:")
    for node in room.nodes.values():
        typer.echo(f"  kill -9 {node.process.pid if node.process else '-'}")
    try:
        while True:
            time.sleep(1)
    except KeyboardInterrupt:
        typer.echo()
