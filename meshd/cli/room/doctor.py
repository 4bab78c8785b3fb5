"""``meshd doctor``: report what is wrong or slow in the room, with the command that fixes it.

`meshd.status.doctor` produces the findings. This module fetches the documents, probes the peers and prints.
"""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Annotated, Final

import httpx
import typer
from rich.console import Group, RenderableType
from rich.text import Text

from meshd.cli.room.status import behind_gateways, gateway_loss_words, sole_gateways
from meshd.cli.room.tables import headline
from meshd.cli.shared import speed
from meshd.cli.shared.common import Json, NodeUrl, StateDir, console
from meshd.cli.shared.reach import connect
from meshd.cli.shared.reports import room_of
from meshd.planning.capacity import usual_weights_mb
from meshd.status.coverage import format_ranges
from meshd.status.doctor.diagnosis import diagnose
from meshd.status.doctor.evidence import Documents, Probe
from meshd.status.doctor.network import is_worth_probing
from meshd.status.documents import Finding, PeerEntry, PeersDocument, to_json
from meshd.vocabulary import Endpoint

EXIT_PROBLEMS_FOUND: Final = 3
_PROBE_TIMEOUT_S: Final = 2.0
_MAX_CONCURRENT_PROBES: Final = 16
_STYLE: Final = {"error": "red", "warning": "yellow"}


def doctor(
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
    probe: Annotated[
        bool,
        typer.Option(
            "--probe/--no-probe",
            help="Also test the connection to every other device, and compare its clock with this one's.",
        ),
    ] = True,
) -> None:
    """Diagnose problems, and suggest commands that fix them.

    Exit with 0 if nothing is found, 3 if something is, 1 on failure.
    """
    with connect(url, state, timeout_s=10) as client:
        whole = room_of(client, events=True)
    documents = Documents.of(whole, usual_weights_mb, probes(whole.peers) if probe else ())
    found = diagnose(documents)
    if as_json:
        report = {
            "node": whole.status.name,
            "status": whole.hive.status,
            "findings": to_json(found),
            "what_if": to_json(whole.hive.sole_holders),
            "one_more_device": asdict(speedup) if (speedup := speed.in_room(documents)) else None,
        }
        typer.echo(json.dumps(report, ensure_ascii=False, indent=2))
    else:
        console.print(shown(documents, found))
    if found:
        raise typer.Exit(EXIT_PROBLEMS_FOUND)


def shown(documents: Documents, found: Sequence[Finding]) -> RenderableType:
    """Render the findings, the effect of each node's failure, and the benefit of one more device."""
    hives = [documents.hive, *documents.others]
    lines: list[RenderableType] = [headline(hive) for hive in hives]
    for finding in found:
        lines.append(Text(f"\n{finding.severity}: {finding.text}", style=_STYLE[finding.severity]))
        lines.append(Text(f"  {finding.remedy}"))
        # Print the command on its own line only if the advice does not already include it and say where to run it.
        if f"`{finding.command}`" not in finding.remedy:
            lines.append(Text(f"  $ {finding.command}", style="bold"))
    if not found:
        lines.append(Text("nothing is wrong", style="green"))
    lines.append(Text("\nwhat if a node fails"))
    gone: list[str] = []
    for hive in hives:
        of = f" of {hive.model}" if documents.others else ""
        sole = {each.name: each.layers for each in hive.sole_holders}
        for name in hive.slowdowns:
            lost = f"layers {format_ranges(sole.get(name, hive.missing))}{of}"
            effect = f"{loss} ({lost})" if (loss := hive.describe_loss(name)) else f"{lost} would be unavailable"
            gone.append(f"  without {name}: {effect}")
    behind = behind_gateways(documents.peers)
    for gateway, names in behind.items():
        remedy = "run `meshd remote on` on a second device to avoid that"
        gone.append(
            f"  without {gateway}: no connection to {', '.join(names)}, whose traffic {gateway} relays; {remedy}"
        )
    gateways = sole_gateways(documents.status, documents.peers)
    gone += [f"  {gateway_loss_words(name)}" for name in gateways if name not in behind]
    if not gone:
        loaded = [hive for hive in hives if not hive.idle] or hives
        whole = all(hive.is_whole for hive in loaded)
        gone = [
            "  any one of them: the other nodes still have every layer"
            if whole
            else "  some of the model's layers are missing already"
        ]
    for hive in hives:
        gone += [
            f"  {hive.model}: {line}" if documents.others else f"  {line}" for line in hive.describe_shorter_context()
        ]
    lines += map(Text, gone)
    if documents.serving and not documents.hive.missing:
        lines.append(Text(f"\nwhat if one more device, like the fastest, serves {documents.hive.model}"))
        lines += (Text(f"  {line}") for line in speed.words(speed.in_room(documents)))
    return Group(*lines)


# --- probes -----------------------------------------------------------------------------------------------------------


def probes(room: PeersDocument) -> list[Probe]:
    """Check from this machine, concurrently, whether each live peer's ports are reachable and its clock is correct."""
    living = [peer for peer in room.peers if peer.is_present and is_worth_probing(peer)]
    off_host = not (room.me and _loopback(room.me.mesh or ""))
    with ThreadPoolExecutor(_MAX_CONCURRENT_PROBES) as pool:
        return list(pool.map(lambda peer: _probe(peer, off_host), living))


def _probe(peer: PeerEntry, off_host: bool) -> Probe:
    mesh = peer.mesh or ""
    http = _http_base(peer)
    outcome, offset = ("", None)
    # A peer that binds HTTP to loopback does so deliberately, so it is not probed from another host.
    if http and not (off_host and _loopback(http.removeprefix("http://"))):
        outcome, offset = _try_http(http)
    is_expired = peer.has_https and outcome == "ok" and _has_expired_certificate(http)
    return Probe(
        peer.name,
        http=outcome,
        mesh=_try_tcp(mesh) if mesh else "",
        clock_offset_s=offset,
        certificate_expired=is_expired,
    )


def _http_base(peer: PeerEntry) -> str:
    """Return a peer's HTTP base URL, using its mesh host in place of a wildcard address."""
    try:
        http = Endpoint.parse(peer.http_address)
        host = Endpoint.parse(peer.mesh or "").host if http.host in ("0.0.0.0", "::") else http.host
    except ValueError:
        return ""
    return f"http://{Endpoint(host, http.port)}"


def _try_http(base: str) -> tuple[str, float | None]:
    try:
        answer = httpx.get(f"{base}/healthz", timeout=_PROBE_TIMEOUT_S, trust_env=False)
        date = answer.headers.get("date")
        return "ok", None if date is None else parsedate_to_datetime(date).timestamp() - time.time()
    except httpx.TimeoutException:
        return "timeout", None
    except httpx.ConnectError as error:
        return "refused" if "refused" in str(error) else str(error), None
    except (httpx.HTTPError, httpx.InvalidURL, ValueError, OverflowError) as error:
        # The address, the response or its Date header is invalid.
        return str(error) or type(error).__name__, None


def _has_expired_certificate(base: str) -> bool:
    from cryptography import x509

    try:
        http = Endpoint.parse(base.removeprefix("http://"))
        pem = ssl.get_server_certificate((http.host, http.port), timeout=_PROBE_TIMEOUT_S)
        return x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc < datetime.now(UTC)
    except (OSError, ValueError, x509.InvalidVersion):  # A failed handshake says nothing about the date.
        return False


def _try_tcp(mesh: str) -> str:
    try:
        endpoint = Endpoint.parse(mesh)
        with socket.create_connection((endpoint.host, endpoint.port), timeout=_PROBE_TIMEOUT_S):
            return "ok"
    except TimeoutError:
        return "timeout"
    except ConnectionRefusedError:
        return "refused"
    except (OSError, ValueError) as error:
        return str(error) or type(error).__name__


def _loopback(address: str) -> bool:
    try:
        return Endpoint.parse(address).is_loopback
    except ValueError:
        return False
