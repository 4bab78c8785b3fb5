"""A small vocabulary, and a GGUF split into several files."""

from __future__ import annotations

from pathlib import Path

import pytest

gguf = pytest.importorskip("gguf")
np = pytest.importorskip("numpy")

PIECES = {"<unk>": 0.0, "<s>": 0.0, "</s>": 0.0, "<0x0A>": 0.0, "\u2581": -9.0, "a": -9.0, "b": -9.0, "c": -9.0}
PIECES |= {"ab": -1.0, "bc": -2.0, "\u2581a": -3.0, "\u2581abc": -4.0, "abc": -5.0}


def split(source: Path, folder: Path, tensors_each: int) -> list[Path]:
    """What ``llama-gguf-split`` makes of ``source``."""
    folder.mkdir()
    reader = gguf.GGUFReader(source)
    count = -(-len(reader.tensors) // tensors_each)
    parts = [folder / f"{source.stem}-{number + 1:05}-of-{count:05}.gguf" for number in range(count)]
    for number, part in enumerate(parts):
        writer = gguf.GGUFWriter(part, "llama")
        if number == 0:
            for key, field in reader.fields.items():
                if not key.startswith(("GGUF.", "general.architecture")):
                    kind, inner = field.types[0], field.types[-1] if len(field.types) > 1 else None
                    writer.add_key_value(key, field.contents(), kind, inner)
        writer.add_uint16("split.no", number)
        writer.add_uint16("split.count", count)
        writer.add_int32("split.tensors.count", len(reader.tensors))
        for tensor in reader.tensors[number * tensors_each : (number + 1) * tensors_each]:
            writer.add_tensor(tensor.name, np.array(tensor.data), raw_dtype=tensor.tensor_type)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
    return parts
