"""`meshd key`, which manages this device's mesh keys."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from meshd.cli.room.key_change import next_steps
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, StateDir, state_dir, typed
from meshd.config import as_given, file_exists
from meshd.errors import UsageError
from meshd.links.identity import mesh_key, read_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey, parse_keys
from meshd.node.room_address.saved import note_added_key
from meshd.system.state_folder import holder_of

app = typer.Typer(help="Manage the mesh key, the room's shared secret.", no_args_is_help=True)
MeshKeyFile = Annotated[Path | None, typer.Option("--mesh-key", envvar="MESHD_MESH_KEY", help="The mesh key file.")]
Read = Annotated[
    bool, typer.Option("--read", help="The read-only key for monitoring, which stays valid when the mesh key changes.")
]


def _path(state: Path | None, given: Path | None) -> Path:
    return given or state_dir(state) / "mesh.key"


def _add(path: Path, state: Path, *keys: MeshKey) -> KeyRing:
    """Add these keys to the file, which need not exist, and return its key ring."""
    ring = mesh_key.load(path) if file_exists(path, "--mesh-key") else KeyRing(keys[:1])
    for key in keys:
        ring = ring.add(key)
    mesh_key.save(path, ring)
    if not holder_of(state):  # A running node sees the key itself.
        note_added_key(state, ring)
    return ring


def _keyless(path: Path, state: Path) -> str:
    """Return a restart hint if a daemon runs without a key (and so on loopback only), else ""."""
    pid = None if file_exists(path, "--mesh-key") else holder_of(state)
    return (
        f"meshd (process {pid}) runs without a mesh key: stop it and start it again so that it uses the key"
        if pid
        else ""
    )


def _print_kept(ring: KeyRing, *added: MeshKey) -> None:
    """Print that an added key is not in use yet: devices that use different keys do not find each other."""
    if ring.first not in added:
        typer.echo(
            f"this device still uses key {ring.first.mesh_id()}: `meshd key use` changes to the new one", err=True
        )


def _new_read_key(state: Path) -> str:
    key = read_key.generate()
    read_key.save(state, key)
    typer.echo("made a read-only key for monitoring; other devices accept it after `meshd key add KEY`", err=True)
    return key


@app.command(short_help="Create a mesh key and print the command that adds it.")
def new(state: StateDir = None, file: MeshKeyFile = None, read: Read = False) -> None:
    """Create a key and print the command that adds it on the other devices.

    A device that has a key gets a second one. When every device has it, `meshd key use` starts using it."""
    if read:
        typer.echo(_new_read_key(state_dir(state)))
        return
    path = _path(state, file)
    key = MeshKey.generate()
    keyless = _keyless(path, state_dir(state))
    ring = _add(path, state_dir(state), key)
    if keyless:
        typer.echo(keyless, err=True)
    _print_kept(ring, key)
    typer.echo("on each further device, run:", err=True)
    typer.echo(key.add_command())


@app.command()
def show(
    state: StateDir = None,
    file: MeshKeyFile = None,
    api: Annotated[bool, typer.Option("--api", help="Print the API key for HTTP clients instead.")] = False,
    read: Read = False,
    ca: Annotated[bool, typer.Option("--ca", help="Print the room's CA certificate for HTTPS.")] = False,
    as_json: Json = False,
) -> None:
    """Print the command for other devices, and the IDs of all keys."""
    if ca and (api or read):
        raise UsageError("--ca prints a certificate, and no key: leave out --api and --read")
    if read:
        reading = read_key.load(state_dir(state)) or _new_read_key(state_dir(state))
        typer.echo(json.dumps({"read_key": reading}) if as_json else reading)
        return
    ring = mesh_key.load(_path(state, file))
    if ca:
        _show_authority(ring.first, state_dir(state), as_json=as_json)
    elif as_json:
        keys = [{"mesh_id": key.mesh_id(), "line": key.line(), "api_key": key.api_key()} for key in ring.keys]
        typer.echo(json.dumps({"mesh_id": ring.mesh_id(), "keys": keys}, indent=2))
    elif api:
        typer.echo(ring.api_key())
    else:
        typer.echo(ring.first.add_command())
        for i, key in enumerate(ring.keys):
            typer.echo(f"key {key.mesh_id()} is {'in use' if i == 0 else 'accepted too'}", err=True)


def _show_authority(key: MeshKey, state: Path, *, as_json: bool) -> None:
    """Print the HTTPS CA certificate for this key.

    Only the list of hosts is taken from the running node, because the node may not have loaded a new key yet.
    """
    from meshd.links.identity import https_authority

    served = background.authority(state)
    hosts = (
        https_authority.public_hosts(served.encode()) if served else as_given(["--state-dir", str(state)]).given_hosts
    )
    pem = https_authority.authority_pem(key, hosts)
    sha256 = https_authority.fingerprint(pem)
    if as_json:
        typer.echo(json.dumps({"ca": pem.decode(), "sha256": sha256}, indent=2))
    else:
        typer.echo(pem.decode(), nl=False)
        typer.echo(f"SHA-256 fingerprint: {sha256}", err=True)


@app.command(short_help="Add the mesh key of another device.")
def add(
    line: Annotated[
        list[str] | None,
        typer.Argument(help="The key that `meshd key new` printed; - or nothing reads standard input."),
    ] = None,
    state: StateDir = None,
    file: MeshKeyFile = None,
) -> None:
    """Add the key of another device. If this device has a key already, that one stays in use until `meshd key use`."""
    text = " ".join(line or ["-"])
    if text == "-":
        if sys.stdin is not None and sys.stdin.isatty():
            typer.echo("paste the line that `meshd key show` printed, and press Enter:", err=True)
        text = typed(lambda stdin: stdin.readline() if stdin.isatty() else stdin.read())
    if read_key.PREFIX in text:
        read_key.save(state_dir(state), read_key.parse(text))
        typer.echo(f"the read-only monitoring key is in {state_dir(state) / read_key.FILE}")
        return
    keys = parse_keys(text)
    path = _path(state, file)
    keyless = _keyless(path, state_dir(state))
    ring = _add(path, state_dir(state), *keys)
    running = holder_of(state_dir(state))
    taken_up = keyless or ("the running meshd loads the key within seconds" if running else "next: meshd start")
    typer.echo(f"{', '.join(key.mesh_id() for key in keys)} added to {path}; {taken_up}")
    _print_kept(ring, *keys)


@app.command()
def use(
    mesh_id: Annotated[
        str | None,
        typer.Argument(
            help="The ID of the key to switch to, as `meshd key show` prints it (default: the one added last)."
        ),
    ] = None,
    state: StateDir = None,
    file: MeshKeyFile = None,
) -> None:
    """Make this key the active one. Every device must have it first."""
    path = _path(state, file)
    before = mesh_key.load(path)
    ring = before.use(mesh_id)
    # Query the node before saving the change, because afterwards it may not accept the new API key straight away.
    steps = next_steps(state_dir(state), before.mesh_id()) if ring.first != before.first else []
    mesh_key.save(path, ring)
    typer.echo(f"key {ring.mesh_id()} is in use")
    for step in steps:
        typer.echo(step, err=True)


@app.command()
def drop(
    mesh_id: Annotated[
        str | None,
        typer.Argument(help="The ID of the key to remove, as `meshd key show` prints it (default: the last)."),
    ] = None,
    state: StateDir = None,
    file: MeshKeyFile = None,
) -> None:
    """Remove a key. The key in use cannot be removed."""
    path = _path(state, file)
    before = mesh_key.load(path)
    after = before.drop(mesh_id)
    mesh_key.save(path, after)
    gone = next(key for key in before.keys if key not in after.keys)
    typer.echo(f"{gone.mesh_id()} dropped")
