"""Checks a stored model by the steps that a node takes before it loads layers."""

from meshd.errors import ModelRefused
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.formats.spec import open_folder


def verify_shard(path, layers):
    """The headers of the tensors of ``layers``. Raises ModelRefused unless they and the small files are the manifest's."""
    manifest, folder = verify_small_files(path), open_folder(path)
    tensors = folder.tensors_of(layers)
    for name in damaged_tensors(path, manifest, tensors):
        raise ModelRefused(f"{folder.checkpoint.tensors[name].file}: tensor {name!r} is damaged")
    return tensors
