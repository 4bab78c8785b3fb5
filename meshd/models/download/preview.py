"""Describes a GGUF model from its header alone, so that it can be planned before its weights are transferred.

These functions block, need llama.cpp, and raise the same errors as a pull.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from meshd.errors import UsageError
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_tensors import open_hub_gguf
from meshd.models.download.other_stores import find_elsewhere
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.gguf.keep import lay_out, stored_form
from meshd.models.gguf.reader import Gguf, open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.sources.gguf_file import GgufFileSource, refuse_unusable
from meshd.models.sources.hub import HubSource
from meshd.models.sources.source import PullContext
from meshd.models.sources.table import recognise
from meshd.models.storage.store import LocalModel, StoredModel


def find_header(given: str, context: PullContext, scratch: Path) -> tuple[str, Gguf] | None:
    """Return the name and header of the GGUF that a pull of ``given`` would store. Downloads go into ``scratch``.

    Returns None if the model is stored already, is in another program's store, or is not a GGUF.
    """
    store = context.store
    try:
        source = recognise(given, quantised=True, known=store.names())
    except UsageError:  # A pull knows more forms of names, and explains what is wrong with the others.
        return None
    if store.find(source.name):
        return None
    if isinstance(source, GgufFileSource):
        return source.name, open_gguf(Path(source.place))
    if not isinstance(source, HubSource) or find_elsewhere(given, quantised=True):
        return None
    return _header_on_hub(source, context, scratch)


def _header_on_hub(source: HubSource, context: PullContext, scratch: Path) -> tuple[str, Gguf] | None:
    """Return the name and header of the source's GGUF, or None if a pull would use a safetensors checkpoint."""
    if source.obtainable(PullContext(context.store, endpoint=context.endpoint)).mixture:
        return None
    repository = HubRepository(source.place, scratch, context.endpoint, source.revision, context.warn)
    means_checkpoint = not source.tag and repository.has_checkpoint()
    if means_checkpoint or not repository.gguf_models():
        return None
    tag = repository.choose_gguf(source.tag)
    return f"{source.place}:{tag}", open_hub_gguf(repository, tag, scratch).model


def preview(name: str, header: Gguf, folder: Path) -> LocalModel:
    """Return a model with the sizes and shard boundaries that a pull would find, and a placeholder for its digest.

    Its config and manifest are written into the empty ``folder``. It has no weights, draft head or vision projector.
    """
    refuse_unusable(header)
    tensors = {
        tensor: TensorInfo(tensor, file, dtype, shape, 0, size_bytes)
        for file, contents in lay_out(header, folder).items()
        for tensor, dtype, shape, size_bytes in map(stored_form, contents)
    }
    # Hashing the name in place of the weights keeps two models of the same shape apart.
    hashes = dict.fromkeys(tensors, hashlib.sha256(name.encode()).hexdigest())
    manifest = make_manifest(folder, name, "", None, hashes, survey=survey_gguf(header, folder), elsewhere=tensors)
    write_manifest(folder, manifest)
    return LocalModel.stored(StoredModel(name, folder, manifest.spec, manifest))
