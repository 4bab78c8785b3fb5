"""Handles a model's *sibling*: a small model of the same family that nodes use as its draft model.

`meshd run` downloads the sibling, and `meshd plan` accounts for its memory.
"""

from __future__ import annotations

from pathlib import Path

import typer

from meshd import config
from meshd.cli.models.choices import size_text
from meshd.cli.pulling import pull
from meshd.cli.shared import background
from meshd.cli.shared.common import warn
from meshd.errors import MeshdError
from meshd.hosting.model import footprint_of, stored_sibling
from meshd.inference.engines import ENGINES
from meshd.models.catalog import draft_model_of, helps_on_shared_cpu
from meshd.models.hash_model import is_hash_model
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.planning.footprint import Footprint
from meshd.status.documents import PeersDocument, StatusDocument


def fetch_if_faster(name: str, peers: PeersDocument, status: StatusDocument, store: ModelStore) -> None:
    """Download the draft model for the model `name`, if speculative decoding would speed up generation here.

    The model also works without a draft model, so a failure is only a warning. Settings are taken from the running
    node's `status`, because its flags are not saved in a file. Older versions report no draft setting and use no draft
    model.
    """
    if status.draft != "auto" or status.offline or not ENGINES["llama"].installed:
        return
    kernels = (status.engine_info and status.engine_info.kernels) or ""
    pays = _has_idle_time(name, peers) or helps_on_shared_cpu(name, kernels)
    if (sibling := draft_model_of(name)) is None or not pays:
        return
    try:
        if stored_sibling(sibling, store):
            return
        typer.echo(
            f"fetching {sibling.name} ({size_text(sibling.gguf_mb)}) as a draft model to speed up generation. Ctrl-C"
            ' skips it now, and the setting draft = "off" disables it',
            err=True,
        )
        pull.fetch(sibling.name, store, reuse=True)
    except MeshdError as error:
        warn(f"continuing without the draft model {sibling.name}, which only speeds up generation: {error.message}")
    except KeyboardInterrupt:
        typer.echo(f"skipped; `meshd pull {sibling.name}` resumes the download", err=True)


def planned_draft(large: LocalModel, given: str | None, state: Path, *, devices: int) -> Footprint | None:
    """Return the memory footprint of the draft model that ``devices`` CPU nodes would load beside ``large``, if any.

    ``given`` is the value of ``--draft``. A draft model that it names is pulled.
    """
    name = config.as_given(["--state-dir", str(state), *(("--draft", given) if given else ())]).draft
    store = background.store(state)
    if name == "off" or is_hash_model(name):
        return None
    if name != "auto":
        return footprint_of(LocalModel.stored(store.get(pull.ensure(name, state)[0].name)))
    pays = devices > 1 or helps_on_shared_cpu(large.spec.name, kernels="auto")
    if not pays or large.draft_head is not None or (sibling := draft_model_of(large.spec.name)) is None:
        return None
    if (found := stored_sibling(sibling, store)) is None:
        typer.echo(
            f"the draft model {sibling.name} is not stored here (it is optional, and speeds up "
            f"generation); `--draft {sibling.name}` downloads it and includes it in the plan",
            err=True,
        )
        return None
    return footprint_of(LocalModel.stored(found))


def _has_idle_time(name: str, peers: PeersDocument) -> bool:
    """Return whether the model's devices have idle time for drafting.

    This is the case with several devices or with a GPU, but not with a single CPU.
    """
    serving = [peer for peer in peers.present if any(model.model == name for model in peer.models)]
    return len(serving) > 1 or any(not peer.device.startswith("cpu") for peer in serving)
