"""``meshd rm``: delete models from this device, or from all devices of the room."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from meshd.cli.pulling.pull import held_mb
from meshd.cli.shared import background, own_node
from meshd.cli.shared.common import ModelsDir, StateDir, can_ask, model_name, state_dir, warn
from meshd.cli.shared.reach import REMOVING_A_DEVICE, is_device, last_known_list, unlist
from meshd.client import RequestFailed
from meshd.errors import LocalError, ModelNotFound, StateError, UsageError
from meshd.hosting.replica.last_range import read_last_range
from meshd.models.dtypes import SAFETENSORS
from meshd.models.formats.manifest import as_dtype, digests_in_all_dtypes
from meshd.models.names import ascii_name, exact_model
from meshd.models.storage.own_files import is_model_folder
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.system.full_disk import has_no_space
from meshd.system.state_folder import holder_of, naming_the_folder
from meshd.vocabulary import MB, stored_name


def remove(
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Names or digests as `meshd list` shows them.")],
    in_room: Annotated[
        bool | None,
        typer.Option(
            "--room/--here",
            help="Unload and delete the models on all devices of the room, or delete them only on this device.",
        ),
    ] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
) -> None:
    """Delete models from this device, or from all.

    If the room has run a model, you are asked whether to delete it on all devices (only in a terminal)."""
    if in_room and models_dir is not None:
        raise UsageError("--room deletes from each node's own models folder, so leave out --models-dir")
    folder = state_dir(state)
    store = background.store(folder, models_dir)
    asks = in_room is None and models_dir is None and can_ask()
    typed = [model_name(ascii_name(name)) for name in names]
    for meant in dict.fromkeys(meant for name in typed for meant in store.exact_names(name) or [name]):
        digest = store.digests().get(meant)
        served_as = _names_in_room(meant, store, folder)
        if not (served_as or meant in store.names()) and is_device(meant, folder):
            raise ModelNotFound(f"{meant} is a device, not a model. {REMOVING_A_DEVICE}")
        if in_room or (asks and served_as and _agrees(meant, folder)):
            _remove_everywhere(meant, served_as, store, folder)
        elif served_as and not store.exact_names(meant) and "@" not in meant:
            raise ModelNotFound(
                f"this device has no files of {meant}: `meshd rm {meant} --room` deletes it on all devices"
            )
        else:
            _remove_here(meant, store, folder)
        if digest is not None and digest not in store.digests().values():
            _erase_prompts(digest, folder)


def _erase_prompts(digest: str, state: Path) -> None:
    """Erase a deleted model's entries from the local on-disk prompt cache. Other nodes erase their own."""
    from meshd.chain.prefix_cache import disk

    with naming_the_folder(state / disk.FOLDER):
        disk.erase_models(state / disk.FOLDER, digests_in_all_dtypes([digest]))


def _names_in_room(meant: str, store: ModelStore, state: Path) -> list[str]:
    """Return the names under which a model is or was on the model list, one per dtype."""
    from meshd.gossip.room_list import service as room_list
    from meshd.gossip.room_list.messages import Listing

    with suppress(StateError):  # If the saved list is unreadable, the node recovers it from its peers.
        records = room_list.read(state).records
        names = [each.model.name for each in records if each.listing is not Listing.DELETED]
        stored = exact_model(meant, [*store.names(), *(each.model.stored_name for each in records)])
        return [name for name in names if stored_name(name) == stored]
    return []


def _agrees(meant: str, state: Path) -> bool:
    """Ask the user whether to delete a model on all devices, if there are other nodes or the room lists the model."""
    if others := _peer_names(state):
        return typer.confirm(f"Delete {meant} on {', '.join(others)} too?", err=True)
    listed = meant in map(stored_name, last_known_list(state))
    return listed and typer.confirm(f"Remove {meant} from the model list, and delete it on all devices?", err=True)


def _remove_everywhere(meant: str, served_as: list[str], store: ModelStore, state: Path) -> None:
    """Delete a model from all devices.

    The model is first removed from the room's model list, because the node would otherwise download it again.
    """
    model = store.find(meant)
    size_bytes, weights_mb = (model.disk_bytes, held_mb(model)) if model else (0, 0)
    downloads = store.downloads_of(meant)
    is_here = bool(store.exact_names(meant))
    with _node_to_delete(meant, store, state).client() as client:
        for name in served_as or [meant]:
            try:
                unlist(client, name, delete=True)
            except RequestFailed as error:  # The node returns "not found" for a damaged model that the room never ran.
                if error.http_status != ModelNotFound.status or not is_here:
                    raise
    if store.exact_names(meant) == [meant]:
        _delete(meant, store, state)
    if model is None or is_model_folder(model.path):
        size_bytes = weights_mb = 0
    freed = _freed(size_bytes + sum(each.size_bytes for each in downloads if not each.running), weights_mb)
    typer.echo(f"removed {meant} from the room; on this device {freed}")
    if others := _peer_names(state):
        typer.echo(f"the other devices ({', '.join(others)}) delete it too, except any that was set up with --model")


def _node_to_delete(meant: str, store: ModelStore, state: Path) -> background.RunningNode:
    """Return this device's node for a delete request, starting it if necessary.

    If the disk is too full for the node to start, the model's files are deleted first.
    """
    try:
        return own_node.ensure(state)
    except LocalError:
        if not (has_no_space(state) and store.exact_names(meant)):
            raise
    _delete(meant, store, state)
    return own_node.ensure(state)


def _remove_here(meant: str, store: ModelStore, state: Path) -> None:
    model = store.find(meant)
    server, weights_mb = (_server_of(model, state), held_mb(model)) if model else (None, 0)
    typer.echo(f"removed {meant}: {_freed(_delete(meant, store, state), weights_mb)}")
    if model is not None and model.path.exists() and model.manifest.spec.digest not in store.digests().values():
        warn(
            f"{model.path} stays: it is a link, is in use, or has files that meshd did not make; delete it by "
            "hand if you no longer need it"
        )
    everywhere = f"`meshd rm {meant} --room` removes it everywhere"
    if meant in map(stored_name, last_known_list(state)):
        warn(f"{meant} is still on the model list, so the room keeps serving it: {everywhere}")
        return
    if others := _peer_names(state):
        warn(f"{', '.join(others)} may still have files of {meant}: {everywhere}")
    if server is not None:
        warn(
            f"this device's node (process {server}) serves {meant} from memory until `meshd stop {meant}`. If its"
            " settings or its room ask for the model, its next start fetches it again"
        )


def _delete(meant: str, store: ModelStore, state: Path) -> int:
    """Delete a model from the store, record that in the node's log, and return the number of bytes freed."""
    from meshd.node.log_file import log_deletion

    freed_bytes = store.remove(meant)
    log_deletion(state, "rm", f"{meant} is deleted: a user requested it")
    return freed_bytes


def _freed(size_bytes: int, weights_mb: int) -> str:
    other_mb = size_bytes // MB - weights_mb
    parts = f" ({weights_mb} MB of weights, {other_mb} MB of other files)" if weights_mb and other_mb > 0 else ""
    return f"{size_bytes // MB} MB freed{parts}"


def _peer_names(state: Path) -> list[str]:
    """Return the names of the room's other nodes, or an empty list if this device's node is not running."""
    peers = background.peers(state)
    return [peer.name for peer in peers.peers if peer.is_present] if peers else []


def _server_of(model: StoredModel, state: Path) -> str | None:
    """Return the pid of the node in ``state`` if it serves the model in any dtype."""
    dtypes = SAFETENSORS if model.spec.dtype in SAFETENSORS else (model.spec.dtype,)
    digests = {as_dtype(model.spec, dtype).digest for dtype in dtypes}
    if (status := background.status(state)) is not None:
        held = any(each.digest in digests for each in status.models)
    else:  # The saved layer range is only a hint, because it remains after the model is unloaded.
        held = any(read_last_range(state, digest) for digest in digests)
    return holder_of(state) if held else None
