"""``meshd demo``: run a mesh of real daemons on loopback and show failover when one is killed."""

from __future__ import annotations

import os
import random
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from meshd import system
from meshd.cli.chaos.box import FaultTarget, Loopback, boxed
from meshd.cli.chaos.experiment import Experiment, Workload, trace
from meshd.cli.chaos.netlab import lacking
from meshd.cli.chaos.schedule import FaultPlan
from meshd.cli.chaos.show import ChaosDisplay, summary
from meshd.cli.chat.ask import route_line
from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import ensure
from meshd.cli.room import tables
from meshd.cli.shared.common import console, styled, text_of
from meshd.cli.shared.reports import first_hive
from meshd.errors import LocalError
from meshd.inference.engines import ENGINES, why_not_from_disk
from meshd.models.catalog import BUILT_IN
from meshd.models.names import DEFAULT_QUANTISATION
from meshd.system.python import module_command
from meshd.vocabulary import LayerRange, ModelSpec

MAX_CHAOS_S: Final = 30 * 86400.0
# Startup may go this long without progress, because a busy machine takes minutes to import torch four times.
STARTUP_TIMEOUT_S: Final = 300.0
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
    """Start a room on this device, kill a node during a response, and check that the tokens do not change.

    The demo runs first with replicas, and then without."""
    text_of(prompt, "--prompt")
    model = model or _default_model()
    spec, store = ensure(model)
    _forget_settings()
    with _ended_by_signals(), LocalRoom(model, store=store, common=_FLAGS) as room:
        _start(room, spec, nodes)
        alone = _places(spec, nodes)["n1"] == LayerRange(0, spec.num_layers)
        _say(f"prompt: {prompt}")
        calm = _answer(room, prompt, max_tokens, alone=alone)
        _say("repeating the request, and killing a replica mid-response")
        stormy = _answer(room, prompt, max_tokens, alone=alone, calm=calm)
        _show_comparison(calm, stormy)
        _restart(room, _replicas(nodes))
        in_a_box = bool(chaos) and not keep and not lacking()
        if chaos and not in_a_box:
            typer.echo(
                "the nodes run on localhost, so only crashes and freezes are simulated; to "
                f"simulate network outages too: {lacking() or 'not with --keep'}"
            )
            _chaos(Loopback(room), _places(spec, nodes), prompt, max_tokens, chaos)
        if keep:
            _keep(room)
    if in_a_box:
        _chaos_in_a_box(model, store, _places(spec, nodes), prompt, max_tokens, chaos)
    if not (alone or chaos or keep):
        _without_replicas(model, spec, store, prompt, max_tokens)
    if not keep:
        _suggest()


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
    _say("the demo has finished; next, keep a room running, inject random faults, or chat")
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


def _say(text: str) -> None:
    styled(f"== {text}", bold=True)


def _start(room: LocalRoom, spec: ModelSpec, count: int) -> None:
    places = _places(spec, count)
    held = ", ".join(f"{name} {layers}" for name, layers in places.items())
    if count > 3:
        held = "{} and {} in turn".format(*list(places.values())[:2])
    _say(f"starting {count} nodes on loopback: {spec.name}, {held}")
    began = time.monotonic()
    for name, layers in places.items():
        room.add(name, "--layers", str(layers))
    room.wait(nodes=count, replicas=_replicas(count), timeout_s=STARTUP_TIMEOUT_S)
    typer.echo(f"ready after {time.monotonic() - began:.1f} s")
    _show_hive(room)


def _places(spec: ModelSpec, count: int) -> dict[str, LayerRange | None]:
    """Assign alternating halves of the model. In small rooms some nodes hold all of it, so each layer has two replicas."""
    whole, middle = LayerRange(0, spec.num_layers), spec.num_layers // 2
    if count == 2 or middle == 0:
        return {f"n{i + 1}": whole for i in range(count)}
    half = LayerRange(0, middle), LayerRange(middle, spec.num_layers)
    return {f"n{i + 1}": whole if count == 3 and i == 2 else half[i % 2] for i in range(count)}


def _replicas(count: int) -> int:
    return max(2, count // 2)


def _show_hive(room: LocalRoom) -> None:
    with room.client() as client:
        console.print(tables.hive_table(first_hive(client)))


def _answer(
    room: LocalRoom, prompt: str, max_tokens: int, *, alone: bool, calm: Mapping[str, Any] | None = None
) -> Mapping[str, Any]:
    """Stream one response through the first node.

    If the baseline response `calm` is given, kill a replica on the route after a third of its tokens. If `alone` is
    set, the entry node holds all layers, so the route is pinned to the second node.
    """
    route = ["n2"] if alone else None
    final: Mapping[str, Any] = {}
    got, victim = 0, ""
    with room.client("n1") as client:
        pieces = client.stream(messages=[{"role": "user", "content": prompt}], max_tokens=max_tokens, route=route)
        for piece in pieces:
            sys.stdout.write(piece.text)
            sys.stdout.flush()
            got += len(piece.tokens)
            if calm is not None and not victim and 3 * got >= len(calm["tokens"]):
                victim = _kill_one(room, piece.route)
            final = piece.final or final
    sys.stdout.write("\n")
    typer.echo(f"route: {route_line(final)}")
    return final


def _kill_one(room: LocalRoom, route: tuple[str, ...]) -> str:
    """Send SIGKILL to the last node on the route other than the entry node, and return its name."""
    victim = next((name for name in reversed(route) if name != "n1"), "")
    if not victim:
        raise LocalError(
            "the demo cannot simulate a node failure, because the node that received "
            "the request ran the whole model itself; use more --nodes"
        )
    room.kill(victim)
    styled(f"[killed {victim}]", fg="red", nl=False)
    return victim


def _show_comparison(calm: Mapping[str, Any], stormy: Mapping[str, Any]) -> None:
    _say("comparing the two responses")
    if calm["tokens"] != stormy["tokens"]:
        raise LocalError(
            f"the responses differ: {calm['tokens']} and {stormy['tokens']}; a node failure should not change "
            "the output, so please report this as a bug"
        )
    if not stormy["recoveries"]:
        raise LocalError("the response finished before the node was killed: use --prompt to request a longer one")
    stall = max(lost["stall_ms"] for lost in stormy["recoveries"])
    typer.echo(f"the same {len(calm['tokens'])} tokens; failover stalled the stream for {stall:.0f} ms")


def _restart(room: LocalRoom, replicas: int) -> None:
    dead = [name for name, node in room.nodes.items() if not node.alive]
    for name in dead:
        room.start(name)
    room.wait(replicas=replicas, timeout_s=STARTUP_TIMEOUT_S)
    with room.client("n1") as client:
        typer.echo(f"{', '.join(dead)} restarted, and the room is {first_hive(client).status}")


def _without_replicas(model: str, spec: ModelSpec, store: Path | None, prompt: str, max_tokens: int) -> None:
    """Repeat the failover demo with two nodes and no replicas, so that the survivor uses spare layers on its disk."""
    if why_not_from_disk(spec):
        needed = "a GGUF model" if ENGINES["llama"].installed else "llama.cpp (`meshd install gguf`)"
        _say(
            f"with {needed}, the demo also shows recovery from the failure of "
            "a node whose layers no other node has loaded"
        )
        return
    _say("now without replicas: two nodes each load half of the layers, and keep the other half on disk")
    middle = spec.num_layers // 2
    flags = *_FLAGS, "--spare-disk-mb", "auto"
    with _ended_by_signals(), LocalRoom(model, store=store, common=flags) as room:
        room.add("n1", "--layers", f"0..{middle}")
        room.add("n2", "--layers", f"{middle}..{spec.num_layers}")
        room.wait(timeout_s=STARTUP_TIMEOUT_S)
        _await_spares(room)
        _show_hive(room)
        _say("sending the request")
        calm = _answer(room, prompt, max_tokens, alone=False)
        _say("repeating the request, and killing the only node with the second half mid-response")
        _show_comparison(calm, _answer(room, prompt, max_tokens, alone=False, calm=calm))
        _restart(room, 1)


def _await_spares(room: LocalRoom) -> None:
    give_up = time.monotonic() + STARTUP_TIMEOUT_S
    with room.client("n1") as client:
        while not all(map(first_hive(client).slowdowns.get, room.nodes)):
            if time.monotonic() >= give_up:
                raise LocalError(
                    "the nodes have not stored backup copies of each other's layers on disk "
                    f"after {STARTUP_TIMEOUT_S:g} s: this disk may be too slow"
                )
            time.sleep(0.2)


# --- chaos ------------------------------------------------------------------------------------------------------------


def _chaos(
    struck: FaultTarget, places: Mapping[str, LayerRange | None], prompt: str, max_tokens: int, seconds: float
) -> None:
    """Inject random faults while all entry nodes are under load, always keeping one replica of each layer range."""
    _say(f"{seconds:g} s of chaos: {', '.join(struck.kinds)}")
    real = not struck.room.model.startswith("hash:")
    load = Workload(
        [prompt, prompt.upper()],
        max_tokens=max_tokens,
        clients=2 if real else 4,
        calm_s=5.0,
        after_s=5.0,
        patience_s=300.0,
    )
    plan = FaultPlan(seconds, kinds=struck.kinds, settle_s=20.0 if real else 6.0)
    seed = random.SystemRandom().randrange(1 << 16)
    with ChaosDisplay(console, places) as show:
        report = Experiment(struck, places, plan, load, seed=seed, heard=show.heard).run()
    for line in summary(report):
        typer.echo(line)
    faults = report.faults()
    for outcome, asked in faults[:3]:
        typer.echo(f"{outcome}: {trace(report, asked, struck)}", err=True)
    if faults or report.hanging:
        raise LocalError(
            f"{len(faults) + report.hanging} requests failed the test: they got neither the expected "
            f"response nor HTTP 503 during a real outage (seed {seed}); please report this as a bug"
        )
    styled("every response matches the run without faults", fg="green")


def _chaos_in_a_box(
    model: str,
    store: Path | None,
    places: Mapping[str, LayerRange | None],
    prompt: str,
    max_tokens: int,
    seconds: float,
) -> None:
    """Run chaos in network namespaces, which adds network faults."""
    _say(f"starting {len(places)} hosts in network namespaces")
    with _ended_by_signals(), boxed(model, places, *_FLAGS, store=store) as box:
        _chaos(box, places, prompt, max_tokens, seconds)


def _keep(room: LocalRoom) -> None:
    first, last = (node.url for node in (room.nodes["n1"], list(room.nodes.values())[-1]))
    _say("the room keeps running until Ctrl-C; try")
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
