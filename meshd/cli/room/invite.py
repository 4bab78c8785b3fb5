"""`meshd invite` and `meshd join`, which create and redeem invites to the room."""

from __future__ import annotations

import json
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any, Final

import httpx
import msgspec
import typer

from meshd import system, user_text
from meshd.cli.device.service import put_in_place
from meshd.cli.room import inviting_node
from meshd.cli.room.invited_kernels import take_kernels
from meshd.cli.shared import background, own_node
from meshd.cli.shared.common import Json, NodeUrl, StateDir, api_key, state_dir, styled, typed, urls_of, warn
from meshd.cli.shared.reports import peers_of, status_of
from meshd.cli.shared.restart import restart, wait_for
from meshd.client import Client, RequestFailed
from meshd.client.over_httpx import why
from meshd.config_parsers import mesh_addresses
from meshd.errors import BadFrame, Forbidden, LocalError, NotFound, UsageError
from meshd.gossip.invites import exchange
from meshd.gossip.invites.link import JoinLink, is_bare_address
from meshd.gossip.invites.messages import MAX_TTL_S, JoinReply
from meshd.install.bootstrap import PYTHON_BY_WINGET
from meshd.install.services.choice import choose, installed
from meshd.install.upgrade import consent
from meshd.install.without_python import fetching_python
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.status.documents import OwnModel
from meshd.status.model import ModelState
from meshd.system.state_folder import StateFolder, require_writable
from meshd.vocabulary import Endpoint

REQUEST_TIMEOUT_S: Final = 15.0
PACKAGING_TIMEOUT_S: Final = (
    # Creating an invite may take this long. For its first one, a node packages its own build, which can take a minute.
    600.0
)
JOIN_TIMEOUT_S: Final = 30.0
MODEL_STATUS_TIMEOUT_S: Final = 5.0
_JSON_FIELDS: Final = ("line", "link", "short_link", "ask_only", "expires_s")
# The inviting node's response to a join request is read only up to about this many bytes.
_MAX_REPLY: Final = 1 << 14
_QUIET_ZONE: Final = 4  # The QR standard requires a margin of this many modules.


def invite(
    ask_only: Annotated[bool, typer.Option("--ask-only", help="Create a chat-only link for a browser.")] = False,
    vpn: Annotated[
        bool, typer.Option("--vpn", help="For a remote device: use the WireGuard or Tailscale address.")
    ] = False,
    ttl: Annotated[
        str, typer.Option("--ttl", metavar="TIME", help="How long the invite is valid: 15m, 8h or 30d.")
    ] = "1h",
    *,
    in_full: Annotated[
        bool, typer.Option("--all", help="Also print a QR code, and the commands for a device without Python.")
    ] = False,
    revoke: Annotated[bool, typer.Option("--revoke", help="Revoke all invites of the room.")] = False,
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Print a command and a link that add a device to the room.

    If the room has no key yet, the node creates one and starts listening on the network."""
    ttl_s, folder = _ttl_s(ttl), state_dir(state)
    if revoke and ask_only:
        raise UsageError("--revoke revokes both device invites and chat-only links; leave out --ask-only")
    urls = urls_of(url) if url else [own_node.url(folder, state)]
    with Client(urls, key=api_key(folder), timeout_s=REQUEST_TIMEOUT_S) as client:
        was_ready = status_of(client).state == ModelState.READY
        if revoke:
            _show_revoked(_post(client, "/admin/invite/revoke", {}), as_json=as_json)
            return
    with Client(urls, key=api_key(folder), timeout_s=PACKAGING_TIMEOUT_S) as client:
        made = _post(client, "/admin/invite", {"ask_only": ask_only, "ttl_s": ttl_s} | ({"vpn": True} if vpn else {}))
    if made["notice"]:
        typer.echo(made["notice"], err=True)
    if made["restarts"]:
        with Client(urls, key=api_key(folder), timeout_s=REQUEST_TIMEOUT_S) as client:
            _await_key(client, was_ready=was_ready)
    if as_json:
        trust = {"trust": {name: made["trust"][name] for name in ("link", "sha256")}} if "trust" in made else {}
        typer.echo(json.dumps({name: made.get(name) for name in _JSON_FIELDS} | trust, indent=2))
    else:
        _show(made, in_full=in_full)
        if not (ask_only or url) and background.is_plain(folder) and installed(folder) is None:
            typer.echo("To start this device's node at every boot: meshd service install --user", err=True)


def _ttl_s(text: str) -> float:
    with suppress(ValueError):
        if 1 <= (seconds := user_text.parse_seconds(text)) <= MAX_TTL_S:
            return seconds
    raise UsageError(f"--ttl: {text!r} is not a time from 1s to {MAX_TTL_S // 86400}d, such as 15m, 8h or 30d")


def _post(client: Client, path: str, body: Mapping[str, Any]) -> Any:
    try:
        return client.post(path, body)
    except RequestFailed as error:
        if error.http_status == NotFound.status:
            raise LocalError("that node runs an older meshd without invites; upgrade it and start it again") from None
        raise


def _await_key(client: Client, *, was_ready: bool) -> None:
    """Wait for the node to restart with its new key, but wait only briefly for its model to reload."""
    with suppress(RequestFailed):  # A rejected request means that the node has restarted and now requires the key.
        if not wait_for(lambda: status_of(client).mesh_ids):
            raise LocalError(
                "the node did not restart with its new mesh key (the room's shared secret), so no invite was "
                "created; see `meshd logs`, or run `meshd start`"
            )
        if was_ready and not wait_for(lambda: status_of(client).state == ModelState.READY, JOIN_TIMEOUT_S):
            typer.echo("The node's model is still loading.", err=True)


def _show(made: Mapping[str, Any], *, in_full: bool) -> None:
    if trust := made.get("trust"):
        _show_code(trust["qr"])
        typer.echo(f"\n{trust['steps']}\n\n{trust['link']}\nSHA-256: {trust['sha256']}\n\nThen the invite itself:\n")
    if made["ask_only"]:
        _show_code(made["qr"])
        typer.echo(f"\nScan the code, or open this link in a browser:\n\n{made['link']}\n")
        typer.echo(f"In a terminal: {made['line']}\n")
    else:
        _show_ways_to_join(made, in_full=in_full)
    typer.echo(
        f"{made['allows']}\nIt expires in {_span(made['expires_s'])}; `meshd invite --revoke` cancels it sooner."
    )


def _show_ways_to_join(made: Mapping[str, Any], *, in_full: bool) -> None:
    if short := made.get("short_link"):
        typer.echo(f"Where meshd is installed, type: meshd join {short}\n")
    typer.echo("On any device, paste this line (Windows: py for python3). It installs meshd if need be:")
    typer.echo(f"\n{made['line']}\n")
    typer.echo(f"Or open this link in a browser, or give it to `meshd join`:\n{made['link']}\n")
    if not in_full:
        typer.echo("`meshd invite --all` adds a QR code, and the commands for a device without Python.")
        return
    _show_code(made["qr"])
    typer.echo(f"\nOn Linux or macOS without Python, paste this line instead:\n\n{fetching_python(made['line'])}\n")
    typer.echo(f"On Windows without Python, first run this and open a new terminal: {PYTHON_BY_WINGET}\n")


def _show_code(rows: Sequence[str]) -> None:
    code = qr_text(rows)
    with suppress(UnicodeEncodeError):  # Skip the QR code if the terminal cannot encode block characters.
        code.encode(sys.stdout.encoding or "utf-8")
        for row in code.splitlines():
            styled(row, fg=231, bg=16)  # These colours are white on black in every terminal theme.


def _show_revoked(answer: Mapping[str, Any], *, as_json: bool) -> None:
    done = f"{answer['revoked']} {'invite' if answer['revoked'] == 1 else 'invites'} revoked; devices that joined stay"
    typer.echo(json.dumps(answer, indent=2) if as_json else done)
    if answer["unreached"]:
        typer.echo(
            f"not confirmed by {', '.join(answer['unreached'])}, where invites may still work; this node keeps trying",
            err=True,
        )
    if notice := answer.get("notice"):
        warn(notice)


def _span(seconds: int) -> str:
    units = (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1))
    count, unit = next((seconds // length, unit) for unit, length in units if seconds % length == 0)
    return f"{count} {unit}{'' if count == 1 else 's'}"


def qr_text(rows: Sequence[str]) -> str:
    """Draw a QR code as text, two modules to a character. Block characters stand for the light modules."""
    width = len(rows) + 2 * _QUIET_ZONE
    padded = [row.center(width, "0") for row in (*[""] * _QUIET_ZONE, *rows, *[""] * _QUIET_ZONE)]
    return "\n".join(
        "".join("█▀▄ "[int(top + bottom, 2)] for top, bottom in zip(upper, lower, strict=True))
        for upper, lower in zip_longest(padded[::2], padded[1::2], fillvalue="0" * width)
    )


# --- meshd join -------------------------------------------------------------------------------------------------------


def join(
    link: Annotated[str, typer.Argument(help="The link that `meshd invite` printed; - reads standard input.")],
    at_boot: Annotated[
        bool | None, typer.Option("--at-boot/--no-at-boot", help="Start this device's node at every boot.")
    ] = None,
    allow_upgrades: Annotated[
        bool | None,
        typer.Option("--allow-upgrades/--no-allow-upgrades", help="Let members of the room upgrade meshd here."),
    ] = None,
    state: StateDir = None,
) -> None:
    """Join a room with an invite: fetch the mesh key, and start this device's node in the background.

    In a terminal, you are asked about --at-boot and --allow-upgrades unless you pass them. Otherwise they are off. A
    running node is restarted. The key of a previous room is kept in a file beside the new one.

    To reconnect a member that cannot find its room, give the new HOST[:PORT] of any other member instead of a link."""
    text = typed(lambda stdin: stdin.readline()) if link == "-" else link
    folder = state_dir(state)
    if is_bare_address(text) and _is_member(folder):
        if at_boot is not None or allow_upgrades is not None:
            raise UsageError(
                "--at-boot and --allow-upgrades go with an invite, not with an address: leave them out, or "
                "join with the link that `meshd invite` prints"
            )
        _rejoin(text, folder, state)
        return
    invited = JoinLink.parse(text)
    node = background.find(folder)
    with StateFolder(folder) if node is None else nullcontext():
        require_writable(folder)  # Check this before the invite is used up.
        invited = inviting_node.found(invited)
        take_kernels(invited)
        mesh_id = _take_key(invited, folder)
    at_boot = _ask_the_owner(folder, at_boot=at_boot, allow_upgrades=allow_upgrades)
    if at_boot and _start_at_boot(folder):
        node = own_node.of_service(folder)
    elif node is None:
        node = own_node.start(folder)
    else:
        with node.client() as client:
            if not _peer_names(client, mesh_id):
                restart(client)
    with node.client() as client:
        names = wait_for(lambda: _peer_names(client, mesh_id), JOIN_TIMEOUT_S)
        served = ", ".join(peers_of(client).models)
    if not names:
        raise LocalError(
            "this device has the mesh key but cannot reach any other node, and keeps trying; let the mesh port of"
            f" {invited.address.host} (8091, UDP and TCP) through its firewall, or see `meshd doctor`"
        )
    then = f"it runs {served}, and `meshd status` shows this device's layers" if served else "`meshd run` offers models"
    typer.echo(f"in the room with {', '.join(names)}; {then}; `meshd stop` stops this device's node")


def _is_member(folder: Path) -> bool:
    """Return whether this device has a mesh key. A running node may have been given one by a flag."""
    if (node := background.find(folder)) is None:
        return background.settings(folder, ["--insecure-lan"]).mesh_key_path.exists()
    with node.client() as client:
        return bool(status_of(client).mesh_ids)


def _rejoin(text: str, folder: Path, state: Path | None) -> None:
    """Have this device's node connect to the member at an address, without a restart."""
    try:
        (address,) = mesh_addresses(text)
    except ValueError as error:
        raise UsageError(str(error)) from None
    with Client([own_node.url(folder, state)], key=api_key(folder), timeout_s=JOIN_TIMEOUT_S) as client:
        try:
            client.post("/admin/join", {"address": str(address)})
        except RequestFailed as error:
            if error.http_status == NotFound.status:
                raise LocalError("this device's node runs an older meshd: run `meshd restart`") from None
            raise
        names = wait_for(lambda: [peer.name for peer in peers_of(client).peers if peer.is_alive], JOIN_TIMEOUT_S)
    if not names:
        raise LocalError(
            f"{address} has answered, but this device is not connected to any node of the room yet; run `meshd doctor`"
        )
    typer.echo(f"in the room with {', '.join(names)}")


def _ask_the_owner(folder: Path, *, at_boot: bool | None, allow_upgrades: bool | None) -> bool:
    """Ask the user whether to start at boot and allow remote upgrades, unless flags or settings already decide that.

    Save the choice about upgrades, and return whether a boot service should be installed.
    """
    asks = sys.stdin is not None and sys.stdin.isatty()
    if installed(folder) is not None:
        at_boot = False
    elif at_boot is None and asks:
        at_boot = _agrees("Start meshd at every boot, so that this device returns after a power cut?", default=True)
    elif at_boot is None:
        typer.echo("to start at every boot, add --at-boot, or run `meshd service install --user` later", err=True)
    settings = background.settings(folder)
    if allow_upgrades is None and asks and settings.allow_upgrades is None and not consent.is_given(settings):
        question = "Let members of this room upgrade meshd here? They can then run any code as this user."
        allow_upgrades = _agrees(question, default=False)
    if allow_upgrades is not None:
        consent.record(folder, allowed=allow_upgrades)
        if consent.is_given(settings) != allow_upgrades:
            warn(
                "your choice has no effect: this device's settings (allow_upgrades, upgrades_from) override it; "
                "change those settings instead"
            )
    return bool(at_boot)


def _agrees(question: str, *, default: bool) -> bool:
    """Ask the user a yes-or-no question.

    End of input counts as "no" instead of aborting the join, because the invite has already been redeemed.
    """
    with suppress(typer.Abort):
        return typer.confirm(question, default=default, err=True)
    return False


def _start_at_boot(folder: Path) -> bool:
    """Install a boot service with the user's present rights, and return whether that worked.

    A failure is only a warning, so the device still joins.
    """
    service = choose(per_user=not system.is_admin(), state=folder)
    try:
        if service.file.exists():
            raise LocalError(f"{service.file} starts another node")
        put_in_place(service)
    except LocalError as error:
        warn(f"this device's node does not start at boot: {error.message}; run `meshd restart` after a reboot")
        return False
    typer.echo(f"the node starts at boot ({service.kind}); `meshd leave` undoes that", err=True)
    if warning := service.warning():
        warn(warning)
    return True


def doing(state: StateDir = None) -> None:
    """Say in one line what this device's node does. An invite's line ends with it."""
    with own_node.ensure(state_dir(state)).client() as client:
        wait_for(lambda: any(not each.judged.is_starting for each in status_of(client).models), MODEL_STATUS_TIMEOUT_S)
        status = status_of(client)
    parts = [_doing(model) for model in status.models] or ["takes requests, and waits for the room's first model"]
    typer.echo(f"this device {'; it '.join(parts)}. `meshd status` shows its progress")


def _doing(model: OwnModel) -> str:
    if model.layers:
        return f"serves layers {model.layers} of {model.model}"
    if model.loading:
        return f"is fetching and loading layers {model.loading.layers} of {model.model}"
    if model.judged.is_starting:
        return f"is about to take layers of {model.model}"
    return f"holds no layers of {model.model} ({model.reason or model.state})"


def _peer_names(client: Client, mesh_id: str) -> list[str]:
    """Return the names of the node's live peers, or an empty list until the node has loaded the key `mesh_id`."""
    if mesh_id not in status_of(client).mesh_ids:
        return []
    return [peer.name for peer in peers_of(client).peers if peer.is_alive]


def _take_key(link: JoinLink, state: Path) -> str:
    """Redeem the invite, store the mesh key and the room's addresses, and return the mesh id."""
    from meshd.gossip.room_list.service import note_join
    from meshd.gossip.seeds import write_peers
    from meshd.node.leaving import forget_conversations

    # --insecure-lan lets the settings pass validation before the mesh key exists.
    path = background.settings(state, ["--insecure-lan"]).mesh_key_path
    ring = mesh_key.load(path) if path.exists() else None
    held = next((key for key in (ring.keys if ring else ()) if key.key_id() == link.key_id), None)
    try:
        key, seeds = redeem(link)
    except Forbidden:
        if held is None:
            raise
        typer.echo(
            "the invite is no longer valid, but this device has the room's mesh key already, so it needs no "
            "invite to join",
            err=True,
        )
        return held.mesh_id()
    if ring is None or key not in ring.keys:
        consent.record(state, allowed=False)  # Any earlier consent to upgrades applied to a different room.
        note_join(state)
        if ring is not None:
            former = path.with_name(f"{path.name}.{ring.mesh_id()}")
            mesh_key.save(former, ring)
            forget_conversations(state)
            typer.echo(
                "this device leaves its former room, whose mesh key (the shared secret needed to rejoin) is "
                f"now in {former}",
                err=True,
            )
        mesh_key.save(path, KeyRing((key,)))
    write_peers(state / "peers", seeds)
    return key.mesh_id()


def redeem(link: JoinLink) -> tuple[MeshKey, list[Endpoint]]:
    """Exchange an invite for the mesh key and the room's mesh addresses.

    Raises Forbidden if the invite was used, has expired or was revoked, and LocalError for other failures.
    """
    key, ephemeral = exchange.invite_key(link.secret), secrets.token_bytes(32)
    try:
        body = _post_join(link, msgspec.json.encode(exchange.join_request(key, ephemeral)))
        welcome = exchange.open_untrusted(key, ephemeral, msgspec.json.decode(body, type=JoinReply))
        bound, *others = map(Endpoint.parse, welcome.seeds)
    except httpx.RequestError as error:
        raise LocalError(
            f"{link.address} does not answer ({why(error)}); check that its node runs, that both devices are on one"
            f" network (for a remote device, see `meshd remote on`), and that its firewall lets port {link.address.port}"
            " in"
        ) from None
    except (ValueError, RecursionError, BadFrame, httpx.InvalidURL):
        raise LocalError(f"{link.address} is not the node that made this invite; ask for a new invite") from None
    return MeshKey(welcome.secret), list(
        dict.fromkeys((*link.mesh[:1], bound.reached_at([link.http]) or bound, *others))
    )


def _post_join(link: JoinLink, request: bytes) -> bytes:
    body, give_up = b"", time.monotonic() + REQUEST_TIMEOUT_S
    with inviting_node.call(link, "POST", "/join", content=request, timeout=REQUEST_TIMEOUT_S) as response:
        if response.status_code == Forbidden.status:
            raise Forbidden("this invite was used, has expired or was revoked; `meshd invite` makes a new one")
        if response.is_server_error:
            raise LocalError(f"{link.address} failed with HTTP {response.status_code}; run `meshd doctor` there")
        for part in response.iter_raw():
            body += part
            if len(body) > _MAX_REPLY or time.monotonic() > give_up:
                break
    return body
