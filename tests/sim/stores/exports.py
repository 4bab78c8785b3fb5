"""The versions of a tiny model as a user exports them: a GGUF, a split GGUF or a folder of safetensors."""

from __future__ import annotations

import functools
import tempfile
from dataclasses import dataclass
from pathlib import Path

import gguf
import numpy as np

from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from tests.election.admission.qspec_file import write_qspec
from tests.models.checkpoints import CONFIG, llama_plans, plan, write_model
from tests.models.gguf.parts import PIECES, split

NAME = "tuned"
FORMATS = ("file", "split", "folder")
VERSIONS = (1, 2, 3)
BROKEN = 3  # this version fails its trial run, as one with a NaN does
LAYERS = 2
_WIDTH = 8


@dataclass(frozen=True)
class Export:
    """One version's files by relative path, the path to pull, and the results of an undisturbed import."""

    version: int
    files: dict[Path, bytes]
    entry: Path
    digest: str
    qspec: bytes

    def write(self, folder: Path, *, in_place: bool) -> None:
        """Write the files over those of an earlier version, in place or by a rename."""
        for name, content in self.files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            written = path if in_place else path.with_name("next")
            written.write_bytes(content)
            written.replace(path)


@functools.cache
def export(form: str, version: int) -> Export:
    with tempfile.TemporaryDirectory() as place, tempfile.TemporaryDirectory() as store:
        folder = Path(place)
        if form == "folder":
            plans = [
                plan(each.name, each.shape, data=bytes([version]) * each.size_bytes) for each in llama_plans(LAYERS)
            ]
            entry = write_model(folder / NAME, plans, {**CONFIG, "num_hidden_layers": LAYERS}, files=2)
        else:
            entry = _write_gguf(folder / f"{NAME}.gguf", version)
        if form == "split":
            entry = split(entry, folder / "parts", 3)[0]
        model = pull(str(entry), ModelStore(Path(store)), quantised=True)
        write_qspec(model)
        files = {path.relative_to(folder): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}
        return Export(version, files, entry.relative_to(folder), model.spec.digest, model.qspec.read_bytes())


@functools.cache
def by_digest() -> dict[str, Export]:
    return {each.digest: each for each in (export(form, version) for form in FORMATS for version in VERSIONS)}


def works(digest: str | None) -> bool:
    """Return whether a digest is that of a version which passes its trial run."""
    return digest in by_digest() and by_digest()[digest].version != BROKEN


def _write_gguf(path: Path, version: int) -> Path:
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(LAYERS)
    writer.add_context_length(128)
    writer.add_embedding_length(_WIDTH)
    writer.add_feed_forward_length(_WIDTH)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(list(PIECES))
    writer.add_token_scores(list(PIECES.values()))
    writer.add_token_types([2, 3, 3, 6] + [1] * (len(PIECES) - 4))
    writer.add_eos_token_id(2)
    shapes = {"token_embd": (len(PIECES), _WIDTH), "output_norm": (_WIDTH,)}
    shapes |= {f"blk.{layer}.attn_{part}": (_WIDTH, _WIDTH) for layer in range(LAYERS) for part in "qk"}
    for name, shape in shapes.items():
        writer.add_tensor(f"{name}.weight", np.full(shape, version, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
