"""Surveys a model by its header: ``python -m meshd.inference.llama_engine.survey FOLDER`` (see `models/gguf/survey.py`).

The library builds a model's graph without reading a weight. That graph shows what each layer keeps of a session. It also proves
cuts: a slice gives the bits of the whole model if its layers have the same fingerprints (`trace.py`). Every layer is tried alone,
and as the first of all the rest. Whatever the library derives from a layer's number or from the number of layers shows as a
difference, and so does a layer that reads the token ids, or the cache or the result of an earlier layer.

stdin: the header. stdout: a `Survey` as a line of JSON, and a second one if the model can be cut. stderr: why the model cannot be
run, with exit 1.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import MeshdError, ModelRefused
from meshd.inference.llama_engine.ggml import tensors_are_known
from meshd.inference.llama_engine.slices import GgufSlice, cut_slice, without_tokenizer
from meshd.inference.llama_engine.trace import traced
from meshd.models.gguf.architectures import Survey, facts_of, layout_of, text_only
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part
from meshd.models.spec import dissect
from meshd.vocabulary import LayerRange

_STRIDES: Final = (1, 2, 4)
_TOKENS, _NO_TOKENS = (1, 2), (0, 0)  # slices are given no ids


class _Surveyor:
    """``metadata`` and ``tensors`` are the original file's; ``folder`` has the config that was made of them."""

    def __init__(self, folder: Path, metadata: Mapping[str, Any], tensors: Mapping[str, Any]) -> None:
        self._folder, self._config = folder, json.loads((folder / "config.json").read_bytes())
        self._count = int(self._config["num_hidden_layers"])
        parts = [Part(name, TYPES[kind], tuple(shape), None) for name, (kind, shape) in tensors.items()]
        keys = {key: (kind, value) for key, (kind, value) in metadata.items() if text_only(key)}
        self._original = GgufSlice(folder, keys | without_tokenizer(self._config["model_type"], parts), parts)
        stored = self._config["gguf"]["types"]
        self._anatomy = dissect(stored, self._count, None)
        self._holes = {part.name: part for part in parts if part.name in stored}

    def surveys(self) -> Iterator[Survey]:
        """The survey of the uncut model, and then a better one if there is any. Raises ModelRefused."""
        with traced(self._original, _TOKENS) as whole:
            width = self._config["hidden_size"]
            logits = whole.fingerprint_of_all()
            embedding, output = whole.embedding(width), whole.layer_output(self._count, width)
            last = whole.head_input(width, self._config["vocab_size"], f"{output}-{self._count - 1}")
            uncut = replace(whole.memory(self._count), lookup=whole.lookup(width), output=last)
            layers = whole.fingerprints(output, range(self._count), range(self._count)) if output else []
        with traced(self._slice(uncut, LayerRange(0, self._count)), _TOKENS) as stored:
            if stored.fingerprint_of_all() != logits:
                raise ModelRefused("llama.cpp computes it otherwise from the parts of the file that meshd stores")
        yield uncut
        if embedding and output:
            # Llama 4 ends the process at a smaller stride.
            strides = (4,) if self._config["model_type"] == "llama4" else _STRIDES
            cuts = (replace(uncut, stride=n, embedding=embedding, output=output) for n in strides if n < self._count)
            if (found := next((cut for cut in cuts if self._holds(cut, layers)), None)) is not None:
                yield found

    def _holds(self, survey: Survey, wanted: list[int]) -> bool:
        alone = [LayerRange(layer, layer + 1) for layer in range(self._count)]
        rests = [LayerRange(layer, self._count) for layer in reversed(range(0, self._count - 1, survey.stride))]
        try:
            return all(self._equal(survey, layers, wanted) for layers in (*alone, *rests))
        except (MeshdError, MemoryError):
            return False

    def _equal(self, survey: Survey, layers: LayerRange, wanted: list[int]) -> bool:
        layout = layout_of(self._facts(survey).values, layers)
        absent = self._holes.keys() - self._anatomy.names(layers)
        with traced(self._slice(survey, layers), _NO_TOKENS) as part:
            if part.span != survey.span or not part.has(survey.lookup, survey.embedding):
                return False
            entry = survey.embedding if layers.start else ""
            found = part.fingerprints(survey.output, layout.blocks, layout.real, entry, absent)
        end = layers.end + (layers.end == self._count)  # the head's is the last
        return found[: end - layers.start] == wanted[layers.start : end]

    def _slice(self, survey: Survey, layers: LayerRange) -> GgufSlice:
        return cut_slice(self._folder, self._facts(survey), self._holes, self._holes, layers)

    def _facts(self, survey: Survey) -> Any:
        return facts_of(self._config, survey)


def main(folder: Path) -> int:
    """The command line."""
    try:
        if not tensors_are_known():
            raise ModelRefused("this build of llama.cpp has other insides than meshd knows; `meshd install` brings one")
        for survey in _Surveyor(folder, *json.load(sys.stdin.buffer)).surveys():
            sys.stdout.buffer.write(msgspec.json.encode(survey) + b"\n")
            sys.stdout.flush()
    except (MeshdError, MemoryError) as error:
        sys.stderr.write(f"{error.message if isinstance(error, MeshdError) else error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
