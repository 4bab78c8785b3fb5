"""GGUF files for benchmarks: made by `meshd pull --quantize`, and put into one file for llama.cpp's own programs."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

import gguf
import numpy as np
from huggingface_hub import snapshot_download

from meshd.models.gguf.convert import ROPE_FACTORS
from meshd.models.quantize.writer import Quantizer
from meshd.models.storage.store import ModelStore, StoredModel

FOLDER = Path(tempfile.gettempdir()) / "meshd-gguf"


def pulled(file: Path, state: Path | None = None) -> StoredModel:
    """The model, pulled as a user pulls one, with its qspec, in a store under ``state`` or else beside the file."""
    state = state or file.parent
    store = ModelStore.under(state)
    if store.find(file.stem) is None:
        _pull(file, state)
    return store.get(file.stem)


def quantised(checkpoint: Path, folder: Path, kind: str) -> Path:
    """The checkpoint as a GGUF of that quantisation in ``folder``; one that is there already is taken."""
    path = folder / f"{checkpoint.name}-{kind}.gguf"
    if not path.exists():
        _pull(checkpoint, folder, "--quantize", kind, "--name", path.stem)
        export(pulled(path), checkpoint, path.with_suffix(".part")).replace(path)
    return path


def export(model: StoredModel, checkpoint: Path, path: Path) -> Path:
    """Write a stored model that was made of ``checkpoint`` as one GGUF file."""
    stored = model.open().checkpoint.tensors
    with tempfile.TemporaryDirectory() as scratch:
        header = Quantizer(checkpoint, model.quantisation, Path(scratch)).model
        writer = gguf.GGUFWriter(path, header.metadata["general.architecture"])
        for key, value in list(header.metadata.items())[1:]:
            kind = gguf.GGUFValueType[header.types[key]]
            writer.add_key_value(key, value, *((gguf.GGUFValueType.ARRAY, kind) if type(value) is list else (kind,)))
        for tensor in header.tensors:
            if tensor.name == ROPE_FACTORS:
                writer.add_tensor(tensor.name, tensor.values())
            else:
                its = stored[tensor.name]
                data = np.memmap(model.path / its.file, np.uint8, "r", its.start, its.shape)
                writer.add_tensor(tensor.name, data, raw_dtype=gguf.GGMLQuantizationType[tensor.kind])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _pull(source: Path, state: Path, *flags: str) -> None:
    subprocess.run([sys.executable, "-m", "meshd", "pull", str(source), "--state-dir", str(state), *flags], check=True)


def smollm2(size):
    """The checkpoint's folder."""
    name = f"HuggingFaceTB/SmolLM2-{size}-Instruct"
    return Path(snapshot_download(name, allow_patterns=["*.json", "*.safetensors"], local_dir=FOLDER / name))
