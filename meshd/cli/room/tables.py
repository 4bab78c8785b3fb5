"""`meshd peers | hive | routes | status`, which show a node's read-only endpoints as tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final
from urllib.parse import quote

import typer
from msgspec import UNSET
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.measure import Measurement
from rich.table import Column, Table
from rich.text import Text

from meshd.cli.room.status import gateway_loss_words, sole_gateways, status_summary
from meshd.cli.shared.common import Json, NodeUrl, StateDir, Watch, show
from meshd.cli.shared.reach import connect
from meshd.cli.shared.reports import room_of
from meshd.status.documents import HiveDocument, PeerEntry, PeersDocument, StatusDocument
from meshd.status.reader import read
from meshd.vocabulary import LayerRange

_STATE_STYLE = {"alive": "green", "suspect": "yellow", "draining": "cyan", "dead": "red", "left": "dim"}
# These status fields are shown first.
_LEADING_FIELDS: Final = (
    "name",
    "model",
    "layers",
    "state",
    "reason",
    "warnings",
)
# This maps each `PeerEntry.role` to its label in the "stage" column.
_STAGE_LABELS: Final = {"lane": "all", "entry": "first", "tail": "last", "observer": "none"}
# These columns of `meshd peers` are dropped, in this order, until the table fits the terminal.
_OPTIONAL_COLUMNS: Final = ("free", "capacity", "tok/s", "queue", "rtt", "seen")
_ROUTE_STATES: Final = {"proven": "measured", "unsampled": "not measured", "stale": "outdated", "decayed": "outdated"}
_UNLIMITED_WIDTH: Final = 10_000
# These are the exit statuses of `meshd hive --check`.
HEALTHY, NO_REDUNDANCY, BROKEN = 0, 3, 4


def peers(url: NodeUrl = None, state: StateDir = None, watch: Watch = False, as_json: Json = False) -> None:
    """List the room's nodes with their state, layers and load.

    stage: the node's position in the model's pipeline. A node without layers can still accept requests.

    verified: its layers reproduce the model's reference outputs. seen: the time since its last packet.

    tok/s: its recent throughput, including idle time; `meshd ask --verbose` shows the speed of one response.

    capacity: the memory that its models may use. free: the device's free memory."""
    with connect(url, state, timeout_s=10) as client:

        def draw(found: Mapping[str, Any]) -> RenderableType:
            return peers_table(read(PeersDocument, found))

        show(lambda: client.get("/mesh/peers"), draw, as_json=as_json, watch=watch)


def hive(
    url: NodeUrl = None,
    state: StateDir = None,
    watch: Watch = False,
    as_json: Json = False,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="For scripts: exit with 0 if healthy, 3 if a model layer is on one node only (a single point of "
            "failure), 4 if a layer is missing (requests fail, or run slowly from disk).",
        ),
    ] = False,
    model: Annotated[
        str, typer.Option("--model", help="Only this model. --json and --check default to the node's first model.")
    ] = "",
) -> None:
    """Show how many nodes hold each layer, and any gaps."""
    path = f"/mesh/hive?model={quote(model)}" if model else "/mesh/hive"
    with connect(url, state, timeout_s=10) as client:

        def draw(found: Mapping[str, Any]) -> RenderableType:
            first = read(HiveDocument, found)
            others = room_of(client).other_hives if first.others and not model else ()
            members = read(PeersDocument, client.get("/mesh/peers")).peers
            gateways = sole_gateways(read(StatusDocument, client.get("/status")), members)
            return Group(hive_table(first, gateways), *(Group("", hive_table(other, gateways)) for other in others))

        document = show(lambda: client.get(path), draw, as_json=as_json, watch=watch)
    if check:
        raise typer.Exit(hive_verdict(read(HiveDocument, document)))


def routes(url: NodeUrl = None, state: StateDir = None, watch: Watch = False, as_json: Json = False) -> None:
    """Show the routes that this node uses, their measured speed, and the fraction of requests that each gets.

    A route is the pipeline of nodes that serves a request; n1[0:16] is n1 with layers 0..16. tok/s is its mean decode
    speed, "estimate" is the best case from the speeds that its nodes report, and "vs best" is its speed relative to the
    fastest route."""
    with connect(url, state, timeout_s=10) as client:
        show(lambda: client.get("/v1/routing"), routes_table, as_json=as_json, watch=watch)


def status(
    url: NodeUrl = None,
    state: StateDir = None,
    watch: Watch = False,
    as_json: Json = False,
    everything: Annotated[bool, typer.Option("--all", help="Print every field, such as the counters.")] = False,
) -> None:
    """Show this node's state, memory, requests and warnings."""
    with connect(url, state, timeout_s=10) as client:

        def draw(own: Mapping[str, Any]) -> RenderableType:
            whole = room_of(client)
            capacity_mb = whole.peers.me.capacity_mb if whole.peers.me else 0
            return status_summary(read(StatusDocument, own), whole.findings, capacity_mb, whole.peers.peers)

        show(lambda: client.get("/status"), status_table if everything else draw, as_json=as_json, watch=watch)


def hive_verdict(document: HiveDocument) -> int:
    """The exit status of ``hive --check``."""
    if document.min_replicas > 1 or document.idle:
        return HEALTHY
    return NO_REDUNDANCY if document.is_whole else BROKEN


def peers_table(document: PeersDocument) -> RenderableType:
    """Render one row per node. The site column is omitted if no node has a site."""
    rows = [_peer_row(peer, is_asked=peer is document.me) for peer in document.everybody]
    if not any(row["site"] for row in rows):
        for row in rows:
            del row["site"]
    return _AutoFitTable(rows)


def _peer_row(peer: PeerEntry, *, is_asked: bool) -> dict[str, str | Text]:
    """Return a node's table cells, keyed by column heading."""
    health = peer.status
    verified = {True: "yes", False: f"no: {peer.admission}", None: "not yet"}[peer.admitted]
    load = ", yielding" if health.yielding else ", overloaded" if health.jammed else ""
    state = peer.state + (load if peer.is_alive else "")
    return {
        "name": peer.name + (" (this node)" if is_asked else ""),
        "state": Text(state, style=_STATE_STYLE.get(peer.state, "")),
        "stage": _STAGE_LABELS.get(peer.role, peer.role),
        "layers": str(peer.layers or "-"),
        "verified": "-" if peer.layers is None or not peer.is_present else verified,
        "site": peer.site or "",
        "seen": "" if is_asked or peer.last_heard_s is None else f"{peer.last_heard_s:.1f} s",
        "rtt": "" if peer.rtt_ms is None else f"{peer.rtt_ms:.1f} ms",
        "queue": str(health.queue_depth),
        "tok/s": f"{health.tokens_per_s:.1f}",
        "capacity": f"{peer.capacity_mb} MB",
        "free": f"{health.ram_free_mb} MB",
        "address": _address(peer),
    }


def _address(peer: PeerEntry) -> str:
    """Return a node's address or gateway, followed by any connectivity problem."""
    if peer.reached_through:
        return f"through {peer.reached_through}"
    if peer.beacon_only:
        return f"{peer.mesh or ''} beacon only"
    return (peer.mesh or "") + (" unreachable" if peer.is_unreached else " one-way" if peer.one_way else "")


class _AutoFitTable:
    """A table that drops the `_OPTIONAL_COLUMNS` columns one by one until it fits.

    An 80-column terminal then shows the rest in full instead of truncating every cell.
    """

    def __init__(self, rows: Sequence[Mapping[str, str | Text]]) -> None:
        self._rows = rows

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        unbounded = options.update(max_width=_UNLIMITED_WIDTH)
        for left_out in range(len(_OPTIONAL_COLUMNS) + 1):
            table = self._table(_OPTIONAL_COLUMNS[:left_out])
            if Measurement.get(console, unbounded, table).maximum <= options.max_width:
                break
        yield table

    def _table(self, without: Sequence[str]) -> Table:
        headings = [heading for heading in (self._rows[0] if self._rows else ()) if heading not in without]
        table = Table(*(Column(heading, no_wrap=True) for heading in headings), box=None, pad_edge=False)
        for row in self._rows:
            table.add_row(*(row[heading] for heading in headings))
        return table


def headline(hive: HiveDocument) -> Text:
    """Render the room's model, if any, and its state."""
    return Text(f"{hive.model}: {hive.summary}" if hive.model else hive.summary, style="bold")


def hive_table(document: HiveDocument, gateways: Sequence[str] = ()) -> RenderableType:
    """Render a model's layer coverage: a summary, the number of replicas of each layer range, and any problems."""
    table = Table(box=None, pad_edge=False)
    for heading in ("layers", "replicas"):
        table.add_column(heading)
    for start, end, replicas in document.stages:
        table.add_row(f"{start}..{end}", str(replicas))
    notes = [
        f"{gap} only as a backup on disk" if document.has_spares([gap]) else f"missing {gap}" for gap in document.absent
    ]
    if gone := document.gone:
        notes.append(f"{gone.text}: {gone.remedy}")
    elif notes and document.listed and not (document.idle or document.runs_from_disk):
        notes.append(
            "if a device has just joined or left, the room needs a moment; otherwise `meshd doctor` names the cause"
        )
    notes += [f"{start}..{end} only on {name}" for start, end, name in document.single]
    notes += _without_each(document, gateways)
    notes += [spare.words() for spare in document.spares or ()]
    notes += document.describe_no_spare()
    notes += [f"{load.name} is loading {load.layers} ({load.progress:.0%})" for load in document.loading]
    if document.trial is not UNSET:
        notes.append(
            f"the model's trial run is at {document.trial:.0%}; devices can serve it together once this test has"
            " finished"
        )
    notes += [f"{each.text}: {each.remedy}" for each in document.no_trial or ()]
    notes += [f"{refused.name} gets no requests: {refused.reason}" for refused in document.not_admitted]
    notes += [f"{node.name} is not used: {node.reason}" for node in document.left_out]
    notes += [f"{name} is overloaded, and refuses new requests until its load drops" for name in document.jammed]
    notes += [
        f"{name} is yielding to other programs on that device, so it gets less work until they finish"
        for name in document.yielding
    ]
    shown = [table] if document.stages else []
    return Group(headline(document), *shown, *map(Text, notes))


def _without_each(hive: HiveDocument, gateways: Sequence[str]) -> list[str]:
    """Return lines that describe the effect of each device's failure, or no lines if the model is already unavailable."""
    if not hive.stages or not (hive.is_whole or hive.runs_from_disk):
        return []
    lines = [
        f"without {name}: {hive.describe_loss(name) or 'the model would be unavailable'}" for name in hive.slowdowns
    ]
    lines += map(gateway_loss_words, gateways)
    if hive.is_whole and hive.nodes > len({*hive.slowdowns, *gateways}):
        effect = "the model keeps running" if hive.describe_shorter_context() else "nothing changes"
        lines.append(f"without any {'other' if lines else 'one'} device: {effect}")
    return [*lines, *hive.describe_shorter_context()]


def routes_table(document: Mapping[str, Any]) -> RenderableType:
    """Render a table per model with a row per route."""
    tables: list[RenderableType] = []
    for model, entry in document["models"].items():
        table = Table(title=model, box=None, pad_edge=False, title_justify="left")
        for heading in ("route", "status", "tok/s", "estimate", "vs best", "traffic", "samples"):
            table.add_column(heading, overflow="fold")
        for arm in entry["candidates"]:
            table.add_row(
                arm["signature"].partition("|")[2],
                f"shared by {arm['shared_by']}"
                if "shared_by" in arm
                else _ROUTE_STATES.get(arm["status"], arm["status"]),
                "-" if arm["tps"] is None else f"{arm['tps']:.1f}",
                f"{arm['prior_tps']:.1f}",
                "-" if arm["coefficient"] is None else f"{arm['coefficient']:.2f}",
                f"{arm['expected_share']:.0%}",
                str(arm["samples"]),
            )
        tables.append(table)
    return (
        Group(*tables)
        if tables
        else Text(
            "no routes yet (sequences of nodes that together run the whole model); `meshd doctor` shows what is missing"
        )
    )


def status_table(document: Mapping[str, Any]) -> RenderableType:
    """Render one row per status field."""
    table = Table(box=None, show_header=False, pad_edge=False)
    table.add_column()
    table.add_column(overflow="fold")
    # The other fields keep their original order.
    for key in sorted(document, key=lambda key: key not in _LEADING_FIELDS):
        if shown := _fact(key, document[key]):
            table.add_row(key, shown)
    return table


def _fact(key: str, value: Any) -> str:
    """Format one status field; "" if it is empty."""
    if value is None:
        return ""
    if key == "layers":
        return str(LayerRange(*value))
    if isinstance(value, Mapping):
        return " ".join(f"{name}={shown}" for name, item in value.items() if (shown := _fact(name, item)))
    return "\n".join(_fact(key, item) for item in value) if isinstance(value, list) else str(value)
