"""The household's models: random GGUFs of about 330 MB, one for each kind of KV cache.

Nearly all of the weights are experts, of which a token uses two. A model is therefore cheap to compute, yet its weights and
the cache of one full context take memory in the ratio of a real model.
"""

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

from meshd.models.storage.store import ModelStore
from tests.chain.embeddings.tiny import bert_gguf
from tests.chain.vision.tiny import tiny_projector
from tests.household.history import PROJECTORS
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.real_shapes import write_resized
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import code_from
from tests.rooms import MB, TORCH_PATIENCE_S, meshd

CHAT = "chat"
# Each of these side requests has a model of its own.
SIDE_MODELS = {"second model": "second", "embeddings": "embedder"}

_COMMON = {"layers": 8, "hidden": 64, "experts": 256, "expert_width": 800, "rope_width": 64, "context": 2048}
_ATTENTION = {"heads": 32, "kv_heads": 32, "key_width": 128, "value_width": 128}
_LATENT = {"layers": 24, "experts": 80, "kv_rank": 512, "key_width": 128, "head": True}
_RECURRENT = {"state_heads": 4, "state_groups": 2, "state_width": 128}
_SHAPES = {
    "dense": ("minimax-m2.7", _ATTENTION | {"architecture": "qwen3moe", "rope_width": 128}),
    "window": ("mimo-v2.5", _ATTENTION | {"kv_heads": 16, "key_width": 192}),
    "hybrid": ("qwen3.5-397b", _ATTENTION | _RECURRENT | {"key_width": 256, "value_width": 256, "head": True}),
    "latent": ("glm-4.7-flash", _LATENT),
    "sparse": ("glm-5.2", _LATENT | {"top_k": 512}),
    "compressed": ("deepseek-v4-flash", {"key_width": 512, "value_width": 512, "top_k": 128, "head": True}),
}


class Library(contextlib.ExitStack):
    """Imports each model once, with the meshd in the folder ``code``. ``sizes`` change the chat model."""

    def __init__(self, code, **sizes):
        super().__init__()
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="meshd-models-")))
        self._code = code
        self._sizes = sizes

    def store(self, history):
        """Return the folder of a store with the history's models."""
        has_projector = history.uses("image")
        folder = self._folder / (f"{history.cache}-vision" if has_projector else history.cache)
        folder.mkdir(exist_ok=True)
        if has_projector:
            tiny_projector(folder / f"mmproj-{CHAT}-f16.gguf", PROJECTORS[history.cache], width=_COMMON["hidden"])
        store = ModelStore.under(folder / "state")
        for name in (CHAT, *(name for kind, name in SIDE_MODELS.items() if history.uses(kind))):
            if store.find(name) is None:
                source = _write(folder / f"{name}.gguf", history.cache, self._sizes)
                with code_from(self._code):
                    done = meshd("pull", str(source), "--state-dir", str(folder / "state"), timeout_s=TORCH_PATIENCE_S)
                assert done.returncode == 0, done.stderr
                source.unlink()
        return store.root


def _write(path, cache, sizes):
    if path.stem == "second":
        return tiny_gguf(path, layers=4, tied=False, endless=True, template=CHATML)
    if path.stem == "embedder":
        return bert_gguf(path, pooling=1)
    return write_chat_model(path, cache, **sizes)


def write_chat_model(path, cache, **sizes):
    """Write the model with one of the kinds of cache in `history.CACHES`, and return its path."""
    family, fields = _SHAPES[cache]
    return write_resized(family, path, **_COMMON | fields | sizes)


def weights_mb(store):
    """Return the size of the chat model's layers."""
    return sum(file.stat().st_size for file in ModelStore(store).find(CHAT).path.glob("layer-*")) // MB


def copy_uncached(source, target):
    """Copy a file and drop it from the page cache. Cached pages would count against this process, and not the device."""
    shutil.copy2(source, target)
    descriptor = os.open(target, os.O_RDONLY)
    try:
        os.fdatasync(descriptor)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(descriptor)
