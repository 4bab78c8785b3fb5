"""``meshd bench``: measure a room's latency and throughput from the client side.

Rows are labelled cold (the first request of a prompt) or warm, with model, dtype, nodes, route and power state. The power state
(mains, battery, mixed or unknown) matters because laptops slow down on battery. Rows with several clients are compared with one
client timed the same way.
"""

from __future__ import annotations

import json
import random
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Any

import typer
from rich.table import Table

from meshd.cli.chat.conversation import MAX_TOKENS
from meshd.cli.shared.common import Json, NodeUrl, StateDir, console
from meshd.cli.shared.reach import connect
from meshd.cli.shared.reports import first_hive, peers_of
from meshd.client import Client
from meshd.errors import LocalError, MeshdError, UsageError
from meshd.status.documents import HiveDocument, PeersDocument

# The prompt is a text to continue, because without a chat template a question may get an empty response (half of the
# time with SmolLM2).
PROMPT = "Story number {n}.\n\nOnce upon a time, there was a lighthouse keeper who"


@dataclass(frozen=True, slots=True)
class Sample:
    """One request's measurements: time to first token, total time, tokens, route, proposed and accepted draft tokens."""

    first_s: float
    total_s: float
    tokens: int
    route: str
    proposed: int = 0
    accepted: int = 0


@dataclass(frozen=True, slots=True)
class Measured:
    """The results of one run lasting ``wall_s``. ``failures`` holds the error messages."""

    samples: Sequence[Sample]
    failures: Sequence[str]
    wall_s: float

    @property
    def failed(self) -> int:
        return len(self.failures)

    @property
    def tokens_per_s(self) -> float:
        return sum(sample.tokens for sample in self.samples) / self.wall_s if self.wall_s else 0.0

    @property
    def right_guesses(self) -> float | None:
        """The acceptance rate of the draft tokens, or None if none were proposed."""
        proposed = sum(sample.proposed for sample in self.samples)
        return round(sum(sample.accepted for sample in self.samples) / proposed, 3) if proposed else None


def bench(
    url: NodeUrl = None,
    state: StateDir = None,
    concurrency: Annotated[
        str, typer.Option("--concurrency", help="Numbers of concurrent clients, such as 1,2,4,8.")
    ] = "1,2,4,8",
    requests: Annotated[int, typer.Option("--requests", min=1, help="Requests per client.")] = 3,
    max_tokens: Annotated[int, typer.Option("--max-tokens", min=2, max=MAX_TOKENS, help="Tokens per response.")] = 64,
    as_json: Json = False,
) -> None:
    """Measure the room's time to first token, latency and throughput, with one client and with concurrent clients."""
    levels = _levels(concurrency)
    client_of = partial(connect, url, state)
    with client_of() as client:
        label = label_of(peers_of(client), first_hive(client))
        # A random number avoids prompts that an earlier run has cached.
        first = random.SystemRandom().randrange(1 << 20)
        cold = _ask(client, first, max_tokens)
    alone = _together(client_of, first, 1, requests, max_tokens)
    rows = [
        _row(label, "cold", 1, Measured([cold], [], cold.total_s)),
        {**_row(label, "warm", 1, alone), "failed": alone.failed},
    ]
    failures = list(alone.failures)
    for clients in levels:
        several = alone if clients == 1 else _together(client_of, first + 1, clients, requests, max_tokens)
        speed_up = round(several.tokens_per_s / alone.tokens_per_s, 2) if alone.tokens_per_s else None
        failures += several.failures if several is not alone else ()
        rows.append({**_row(label, "warm", clients, several), "failed": several.failed, "speed_up": speed_up})
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
    else:
        _draw(label, rows)
    if failures:
        raise LocalError(
            f"{len(failures)} requests failed, the first with: {failures[0]}; `meshd doctor` looks for the cause"
        )


def label_of(peers: PeersDocument, hive: HiveDocument) -> dict[str, Any]:
    """Return the benchmark's label: model, dtype, nodes and power state."""
    nodes = peers.everybody
    mains = [peer.status.on_ac for peer in nodes if peer.is_alive]
    known = {value for value in mains if value is not None}
    power = "mixed" if len(known) > 1 else "battery" if known == {False} else "mains" if known else "unknown"
    dtypes = sorted({peer.dtype for peer in nodes if peer.layers and peer.dtype})
    return {"model": hive.model, "dtype": "+".join(dtypes), "nodes": hive.nodes, "power": power}


def _levels(text: str) -> list[int]:
    try:
        levels = [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        levels = []
    if not levels or not all(1 <= level <= 256 for level in levels):
        raise UsageError(f"--concurrency: {text!r} is not a list of numbers from 1 to 256")
    return levels


def _ask(client: Client, number: int, max_tokens: int) -> Sample:
    began = time.perf_counter()
    first_s = 0.0
    final: Mapping[str, Any] = {}
    for piece in client.stream(PROMPT.format(n=number), max_tokens=max_tokens):
        if piece.tokens and not first_s:
            first_s = time.perf_counter() - began
        final = piece.final or final
    route = "->".join(f"{hop['name']}[{hop['layers'][0]}:{hop['layers'][1]}]" for hop in final.get("route", ()))
    drafts = final.get("drafts", {})  # Older nodes do not report this field.
    guesses = drafts.get("proposed", 0), drafts.get("accepted", 0)
    return Sample(first_s, time.perf_counter() - began, len(final.get("tokens", ())), route, *guesses)


def _together(client_of: Callable[[], Client], first: int, clients: int, requests: int, max_tokens: int) -> Measured:
    """Run concurrent clients, each with its own prompt that is already cached.

    Timing starts when all clients are ready, and ends with the last response. It excludes creating the clients, which
    takes as long as a short request and would make a single client look too slow.
    """
    began: list[float] = []
    samples: list[Sample] = []
    failures: list[str] = []
    ready = threading.Barrier(clients, action=lambda: began.append(time.perf_counter()))

    def run_client(client: Client, number: int) -> None:
        try:
            with suppress(MeshdError):  # This is only a warm-up. The timed requests report any error.
                _ask(client, number, 1)
        finally:
            ready.wait()
        for _ in range(requests):
            try:
                samples.append(_ask(client, number, max_tokens))
            except MeshdError as error:
                failures.append(error.message)

    with ExitStack() as held, ThreadPoolExecutor(clients) as pool:
        connected = [held.enter_context(client_of()) for _ in range(clients)]
        for done in [pool.submit(run_client, client, first + i) for i, client in enumerate(connected)]:
            done.result()
    return Measured(samples, failures, time.perf_counter() - began[0])


def _row(label: Mapping[str, Any], kind: str, clients: int, measured: Measured) -> dict[str, Any]:
    samples = measured.samples
    return {
        **label,
        "kind": kind,
        "clients": clients,
        "requests": len(samples),
        "first_token_ms": round(1e3 * statistics.median([s.first_s for s in samples]), 1) if samples else None,
        "answer_tokens": statistics.median([s.tokens for s in samples]) if samples else None,
        "latency_ms": round(1e3 * statistics.median([s.total_s for s in samples]), 1) if samples else None,
        "tokens_per_s": round(measured.tokens_per_s, 2),
        "right_guesses": measured.right_guesses,
        "route": max({s.route for s in samples}, key=[s.route for s in samples].count) if samples else "",
    }


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value} ms"


def _percent(share: float | None) -> str:
    return "-" if share is None else f"{share * 100:.0f} %"


def _draw(label: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]) -> None:
    table = Table(
        box=None,
        pad_edge=False,
        collapse_padding=True,
        title=", ".join(f"{key} {value}" for key, value in label.items()),
    )
    guessed = any(row["right_guesses"] is not None for row in rows)
    speeds = ("tokens/s", "drafts\naccepted") if guessed else ("tokens/s",)
    for heading in ("", "clients", "tokens", "first token", "latency", *speeds, "speed-up", "failed"):
        table.add_column(heading)
    for row in rows:
        table.add_row(
            row["kind"],
            str(row["clients"]),
            "" if row["answer_tokens"] is None else f"{row['answer_tokens']:g}",
            _ms(row["first_token_ms"]),
            _ms(row["latency_ms"]),
            f"{row['tokens_per_s']:.1f}",
            *([_percent(row["right_guesses"])] if guessed else []),
            f"{row['speed_up']:.2f}x" if row.get("speed_up") else "",
            str(row.get("failed", "")),
        )
    console.print(table)
    for route in dict.fromkeys(row["route"] for row in rows if row["route"]):
        clients = dict.fromkeys(str(row["clients"]) for row in rows if row["route"] == route)
        console.print(f"most used sequence of nodes (clients: {', '.join(clients)}): {route}")
