"""SmolLM2-135M as a GGUF, for benchmarks: made of the stored checkpoint, pulled as a user pulls one, kept among the temporary
files."""

from __future__ import annotations

import tempfile
from pathlib import Path

from benchmarks.rigs.gguf_file import pulled, quantised
from meshd.cli.pulling.pull import ensure
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.storage.store import ModelStore, StoredModel

CHECKPOINT = "smollm2-135m"
IN_16_BITS = f"{CHECKPOINT}@bf16"


def smollm2_gguf(kind: str) -> StoredModel:
    """The model in that quantisation, with its qspec, in a store of its own."""
    return pulled(smollm2_file(kind))


def smollm2_file(kind: str) -> Path:
    """The GGUF file in that quantisation."""
    folder = Path(tempfile.gettempdir()) / f"meshd-gguf-{ensure(IN_16_BITS)[0].digest[:8]}"
    folder.mkdir(exist_ok=True)
    return quantised(_checkpoint(folder / CHECKPOINT), folder, kind)


def _checkpoint(folder: Path) -> Path:
    """The stored checkpoint without what the store has put beside it."""
    _, root = ensure(IN_16_BITS)
    if root is None:
        raise RuntimeError(f"{CHECKPOINT} is in no store")
    folder.mkdir(exist_ok=True)
    for file in ModelStore(root).get(CHECKPOINT).path.iterdir():
        if file.name != QSPEC_FILE and not (folder / file.name).exists():
            (folder / file.name).symlink_to(file)
    return folder
