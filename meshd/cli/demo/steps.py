"""The steps of the demo. Each acts on real daemons, prints what it saw, and raises LocalError if that is wrong."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

import typer

from meshd import system
from meshd.cli.local_room import LocalRoom
from meshd.cli.room import tables
from meshd.cli.shared.common import console, styled
from meshd.cli.shared.reports import first_hive, peers_of
from meshd.errors import LocalError, MeshdError
from meshd.status.coverage import format_ranges, missing
from meshd.status.documents import PeerEntry
from meshd.vocabulary import LayerRange

# A wait may go this long without progress, because a busy machine takes minutes to import torch several times.
TIMEOUT_S: Final = 300.0
FAULTY: Final = "faulty"
_POLL_S: Final = 0.1
# A slowed node alternates between runs and pauses. The pauses grow, because on a busy machine the other routes are slow too.
_RUN_S, _FIRST_PAUSE_S, _LONGEST_PAUSE_S, _PAUSE_GROWTH = 0.005, 0.04, 0.2, 1.02
_SAMPLE_TOKENS: Final = 9  # The bandit ignores shorter responses.
_MAX_SAMPLES: Final = 40

_T = TypeVar("_T")
Response = Mapping[str, Any]
Route = Mapping[str, Any]  # This is a row of ``/v1/routing``.


def say(text: str) -> None:
    """Print the heading of a step."""
    styled(f"== {text}", bold=True)


def _bug(text: str) -> LocalError:
    return LocalError(f"{text}; please report this as a bug")


class DemoRoom:
    """A room of the demo whose nodes have the memory ``sizes_mb``, and which is asked for one ``prompt``."""

    def __init__(self, room: LocalRoom, sizes_mb: Mapping[str, int], prompt: str, max_tokens: int) -> None:
        self.room = room
        self._sizes_mb = sizes_mb
        self._request: dict[str, Any] = {"messages": [{"role": "user", "content": prompt}], "max_tokens": max_tokens}
        self._entry = next(iter(sizes_mb))  # The demo watches and asks the room through this node.
        for name, size_mb in sizes_mb.items():
            room.add(name, "--capacity-mb", str(size_mb))

    # --- election and admission ---------------------------------------------------------------------------------------

    def add_faulty_node(self, size_mb: int) -> None:
        """Start a node that computes wrongly, once the others have claimed their layers and so do not count on it."""
        self._until(
            lambda: sum(bool(peer.layers or peer.loading) for peer in self._peers().values()) == len(self._sizes_mb),
            "the nodes have not elected their layers",
        )
        self.room.add(FAULTY, "--capacity-mb", str(size_mb), module="meshd.cli.demo.faulty_node")

    def wait(self, replicas: int) -> None:
        """Wait until every node sees all others, and ``replicas`` admitted replicas of each layer."""
        self.room.wait(nodes=len(self._sizes_mb), replicas=replicas, timeout_s=TIMEOUT_S, at=list(self._sizes_mb))

    def await_admission(self) -> None:
        """Wait until every node has layers, and has admitted those of all others."""
        names = self._sizes_mb.keys()
        self._until(lambda: all(self.held(at).keys() >= names for at in names), "not all nodes are admitted")

    def election(self) -> str:
        held = self.held()
        return ", ".join(f"{name} ({size_mb} MB) holds {held[name]}" for name, size_mb in self._sizes_mb.items())

    def show_rejection(self) -> None:
        """Check that the room rejects the faulty node, and then stop that."""

        def verdict() -> PeerEntry | None:
            peer = self._peers().get(FAULTY)
            return peer if peer and peer.layers and peer.admitted is not None else None

        peer = self._until(verdict, "admission has not judged the node that computes wrongly")
        if peer.admitted:
            raise _bug("admission has accepted a node that computes wrongly")
        typer.echo(f"rejected: {peer.admission}")
        self.room.remove(FAULTY)

    def held(self, at: str = "") -> dict[str, LayerRange]:
        """Return the layers of each node to which the node ``at`` would route."""
        peers = self._peers(at).values()
        return {peer.name: peer.layers for peer in peers if peer.layers and peer.admitted and peer.state == "alive"}

    # --- responses ----------------------------------------------------------------------------------------------------

    def respond(
        self, route: Sequence[str] = (), *, kill: tuple[str, int] | None = None, shown: bool = False
    ) -> Response:
        """Return a response over ``route``. ``kill`` names a node to kill after a number of tokens."""
        final: Response = {}
        count, session = 0, ""
        with self.room.client(self._entry) as client:
            for piece in client.stream(route=list(route) or None, **self._request):
                session = session or piece.session
                if piece.session != session:
                    raise LocalError("the room ended the stream, and the client had to ask again")
                if shown:
                    sys.stdout.write(piece.text.replace("\n", " "))
                    sys.stdout.flush()
                count += len(piece.tokens)
                if kill and count >= kill[1] and self.room.nodes[kill[0]].alive:
                    self.room.kill(kill[0])
                    if shown:
                        styled(f"[killed {kill[0]}]", fg="red", nl=False)
                final = piece.final or final
        if shown:
            typer.echo()
        return final

    def sharded_route(self) -> tuple[list[str], str]:
        """Return a route without the first node, and the node on it that has the fewest replicas.

        From now on, the demo uses the room through another node than these two, if there is one.
        """
        first, *others = self._sizes_mb
        held = {name: layers for name, layers in self.held().items() if name in others}
        route: list[str] = []
        while (end := held[route[-1]].end if route else 0) < self.held()[first].end:
            route.append(max((name for name in held if end in held[name]), key=lambda name: held[name].end))
        victim = max(route, key=lambda name: (self._needs(name), held[name].end))
        self._entry = next((name for name in (*route, *others) if name != victim), first)
        return route, victim

    def _needs(self, victim: str) -> list[LayerRange]:
        """Return the layers of ``victim`` that no other node holds, except for the first."""
        _, *others = self._sizes_mb
        held = self.held()
        return missing([held[name] for name in others if name != victim], held[victim])

    def compare_sharded(self, route: Sequence[str], unsharded: Response) -> None:
        sharded = self.respond(route)
        _require_same(sharded, unsharded, "sharding")
        typer.echo(f"{_hops(sharded)} gives the same {len(sharded['tokens'])} tokens")

    def fail_over(self, route: Sequence[str], victim: str, expected: Response, *, shown: bool = False) -> str:
        """Kill ``victim`` after a third of a response over ``route``, check that no token changes, and describe that."""
        try:
            got = self.respond(route, kill=(victim, -(-len(expected["tokens"]) // 3)), shown=shown)
        except MeshdError as error:
            typer.echo()
            raise _bug(f"failover did not continue the response after {victim} was killed: {error.message}") from None
        _require_same(got, expected, "failover")
        if not got["recoveries"]:
            raise LocalError("the response finished before the node was killed: use --prompt to request a longer one")
        stall_ms = max(lost["stall_ms"] for lost in got["recoveries"])
        return f"the same {len(got['tokens'])} tokens, over {_hops(got)} after a stall of {stall_ms:.0f} ms"

    # --- healing ------------------------------------------------------------------------------------------------------

    def can_close_gap(self, victim: str) -> bool:
        """Return whether layers go missing without ``victim`` and the first node, and two nodes remain to load them."""
        return len(self._sizes_mb) >= 4 and bool(self._needs(victim))

    @contextmanager
    def closing_gap(self, expected: Response) -> Iterator[None]:
        """Kill the first node too. After the block, check that the survivors load the layers that went missing."""
        first = next(iter(self._sizes_mb))
        whole = self.held()[first]
        self.room.kill(first)

        def survivors() -> dict[str, LayerRange]:
            return {name: layers for name, layers in self.held().items() if self.room.nodes[name].alive}

        before = survivors()
        say(f"killing {first} too, which leaves layers {format_ranges(missing(before.values(), whole))} on no node")
        yield
        self._until(lambda: not missing(survivors().values(), whole), "the survivors have not loaded the lost layers")
        moves = [f"{name} now holds {layers}" for name, layers in survivors().items() if layers != before.get(name)]
        _require_same(self.respond(), expected, "moving layers")
        typer.echo(f"{', '.join(moves)}, and the room gives the same tokens")

    def restart(self) -> list[str]:
        """Start the killed nodes again, and return their names."""
        dead = [name for name, node in self.room.nodes.items() if not node.alive]
        for name in dead:
            self.room.start(name)
        return dead

    def await_spares(self) -> None:
        with self.room.client(self._entry) as client:
            self._until(
                lambda: all(map(first_hive(client).slowdowns.get, self._sizes_mb)),
                "this disk may be too slow: the nodes have not prepared spares of each other's layers",
            )

    def status(self) -> str:
        with self.room.client(self._entry) as client:
            return first_hive(client).status

    # --- routing ------------------------------------------------------------------------------------------------------

    def avoid_slow_node(self) -> None:
        """Slow the busiest node down, and check that the bandit notices and sends its traffic elsewhere."""
        routes = self._measured_routes()
        # Slowing the entry node would slow every route.
        slow = max((name for name in self._sizes_mb if name != self._entry), key=lambda name: _share(routes, name))
        if not (before := _share(routes, slow)):
            say(f"{self._entry} sends no traffic to other nodes, so there is none to take from a slow one")
            return
        say(f"slowing {slow} down, which has {before:.0%} of the traffic")
        busiest = max((route for route in routes if _uses(route, slow)), key=lambda route: _share([route], slow))
        with self._slowed(slow):
            # Requests name that route until the bandit has seen the slowdown, because it could leave the node by chance.
            is_noticed = was_overtaken = False
            for _ in range(_MAX_SAMPLES):
                response = self._sample([] if is_noticed else [hop["name"] for hop in busiest["hops"]])
                was_overtaken |= any(lost["from"] == slow for lost in response["recoveries"])
                routes = self._routes()
                is_noticed = was_overtaken or _is_measured_slow(routes, slow)
                if is_noticed and _share(routes, slow) <= before / 2:
                    break
        shown = [route for route in routes if route["samples"] or route["expected_share"] >= 0.1]
        console.print(tables.routes_table({"models": {"": {"candidates": shown}}}))
        if was_overtaken:
            typer.echo(f"a hedge overtook {slow}, so the bandit counts a failure of that route instead of its speed")
        if not is_noticed:
            raise _bug(f"the bandit has not noticed that {slow} is slow")
        if _share(routes, slow) > before / 2:
            raise _bug(f"the bandit still sends {_share(routes, slow):.0%} of the traffic to the slow node")
        typer.echo(f"{slow} now has {_share(routes, slow):.0%} of the traffic, apart from trials of new routes")

    def _measured_routes(self) -> list[Route]:
        """Return the routes once a measured one gets traffic. On a busy machine, the first request may not count."""
        for _ in range(_MAX_SAMPLES):
            self._sample()
            routes = self._routes()
            if any(_share(routes, name) for name in self._sizes_mb):
                return routes
        raise _bug(f"the bandit has measured no route in {_MAX_SAMPLES} requests")

    def _sample(self, route: Sequence[str] = ()) -> Response:
        with self.room.client(self._entry) as client:
            return client.ask("1, 2, 3, 4, 5, 6,", max_tokens=_SAMPLE_TOKENS, route=list(route) or None)

    def _routes(self) -> list[Route]:
        with self.room.client(self._entry) as client:
            return [route for model in client.get("/v1/routing")["models"].values() for route in model["candidates"]]

    @contextmanager
    def _slowed(self, name: str) -> Iterator[None]:
        """Suspend a node's processes for most of the time, as another program with a higher priority would."""
        has_ended = threading.Event()
        processes = self.room.processes(name)

        def throttle() -> None:
            pause_s = _FIRST_PAUSE_S
            while not has_ended.wait(_RUN_S):
                for pid in processes:
                    system.suspend(pid)
                time.sleep(pause_s)
                pause_s = min(pause_s * _PAUSE_GROWTH, _LONGEST_PAUSE_S)
                for pid in processes:
                    system.resume(pid)

        thread = threading.Thread(target=throttle)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    # --- watching the room --------------------------------------------------------------------------------------------

    def _peers(self, at: str = "") -> dict[str, PeerEntry]:
        with self.room.client(at or self._entry) as client:
            return {peer.name: peer for peer in peers_of(client).present}

    def _until(self, condition: Callable[[], _T | None], failure: str) -> _T:
        """Return the first true value of ``condition``. A node may not respond yet, but none may exit by itself."""
        give_up = time.monotonic() + TIMEOUT_S
        running = [
            node for node in self.room.nodes.values() if node.alive or (node.process and node.process.returncode > 0)
        ]
        while time.monotonic() < give_up:
            with suppress(MeshdError):
                if value := condition():
                    return value
            if ended := next((node for node in running if not node.alive), None):
                raise LocalError(f"{ended.name} has exited:\n{ended.log_tail()}")
            time.sleep(_POLL_S)
        raise LocalError(f"{failure} after {TIMEOUT_S:g} s")


def _uses(route: Route, name: str) -> bool:
    return any(hop["name"] == name for hop in route["hops"])


def _share(routes: Sequence[Route], name: str) -> float:
    """Return a node's share of the traffic, without the requests that explore new routes."""
    return float(sum(route["expected_share"] for route in routes if _uses(route, name) and route["samples"]))


def _is_measured_slow(routes: Sequence[Route], name: str) -> bool:
    """Return whether a route through the node ``name`` has been measured as slower than the best."""
    return any(_uses(route, name) and (route["coefficient"] or 1.0) < 1.0 for route in routes)


def _hops(response: Response) -> str:
    return " -> ".join(
        f"{hop['name']} {LayerRange(*hop['layers'])}{' from its disk' * hop['from_disk']}" for hop in response["route"]
    )


def _require_same(got: Response, expected: Response, cause: str) -> None:
    if got["tokens"] != expected["tokens"]:
        raise _bug(f"{cause} has changed the response from {expected['tokens']} to {got['tokens']}")
