"""Collects the facts that decide whether a replaced model may be deleted.

When a name is reassigned, the store keeps the previous model as ``NAME-DIGEST`` (`fallback_name`) until the rules in
`gate.py` allow its deletion. All calls block, and may raise StateError.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from meshd.errors import ModelRefused
from meshd.models.eviction.gate import ReplacedModel
from meshd.models.files import file_sha256
from meshd.models.formats.manifest import TOKENIZER_FILES
from meshd.models.formats.sidecars import sidecars_of
from meshd.models.storage.given_parts import given_parts
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE


def examine(store: ModelStore, kept: str, name: str) -> ReplacedModel:
    """Collect the facts that decide whether a replaced model may be deleted.

    ``kept`` is the model's current name, and ``name`` is its old name, which now refers to its replacement. A damaged
    model is assumed to have weights that the replacement lacks.
    """
    digests = store.digests()
    if list(digests.values()).count(digests.get(kept, "")) > 1:
        return ReplacedModel(has_another_name=True)
    if kept not in digests or not store.folder_of(kept).exists():
        return ReplacedModel(has_weights=False)
    former = store.find(kept)
    successor = store.find(name)
    has_own_parts = former is not None and _has_own_parts(former, successor)
    with suppress(ModelRefused):
        if former is not None:
            checkpoint = former.open().checkpoint
            is_retemplated = successor is not None and differs_only_in_template(former, successor)
            inherited = successor.open().checkpoint.tensors if successor and is_retemplated else {}
            return ReplacedModel(
                has_weights=bool(checkpoint.tensors or checkpoint.damaged),
                is_in_successor=is_retemplated and checkpoint.tensors.keys() <= inherited.keys(),
                has_own_parts=has_own_parts,
            )
    return ReplacedModel(has_own_parts=has_own_parts)


def differs_only_in_template(former: StoredModel, successor: StoredModel) -> bool:
    """Return whether two models have the same config, weights and tokenizer, as after a pull with ``--chat-template``.

    ``successor`` must also have all optional files (sidecars) of ``former``, such as its vision projector.
    """

    def contents(model: StoredModel) -> tuple[object, ...]:
        weights = {name: record.sha256 for name, record in model.manifest.tensors.items()}
        return model.manifest.config_sha256, weights, _tokenizer_hashes(model.path)

    has_sidecars = sidecars_of(former.manifest).items() <= sidecars_of(successor.manifest).items()
    with suppress(OSError):
        return has_sidecars and contents(former) == contents(successor)
    return False


def kept_text(name: str, kept: str) -> str:
    """Return the message that tells the user that a replaced model was kept."""
    return f"the former {name} stays as {kept}, since it may exist nowhere else; `meshd rm {kept}` frees its disk space"


def deleted_text(name: str, ground: str) -> str:
    """Return the log message for the deletion of a replaced model."""
    return f"the former {name} is deleted: a user has given its name to another model, and {ground}"


def _has_own_parts(former: StoredModel, successor: StoredModel | None) -> bool:
    """Return whether a model has a user-supplied template or projector that its successor lacks."""
    own = given_parts(former)
    if successor is None:
        return bool(own)
    lacks_projector = "projector" in own and successor.manifest.projector != former.manifest.projector
    with suppress(OSError):
        lacks_template = "template" in own and file_sha256(own["template"]) != file_sha256(
            successor.path / TEMPLATE_FILE
        )
        return lacks_projector or lacks_template
    return True


def _tokenizer_hashes(folder: Path) -> dict[str, str]:
    names = (name for name in TOKENIZER_FILES if name != TEMPLATE_FILE and (folder / name).is_file())
    return {name: file_sha256(folder / name) for name in names}
