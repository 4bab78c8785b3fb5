"""Analyses (surveys) a model from its GGUF header: ``python -m meshd.inference.llama_engine.survey FOLDER``.

`models/gguf/survey.py` describes the result. llama.cpp can build a model's graph without reading any weights. The graph
shows what each layer caches per session, and it verifies shard boundaries: a slice is bit-identical to the full model
if its layers have the same fingerprints (`trace.py`). Each layer is tested alone, and as the start of a slice that runs
to the end. Fingerprints differ if llama.cpp derives anything from the layer index or count, or if a layer reads the
token ids or an earlier layer's cache or output.

With ``--divide``, `crossings.py` proposes a `Division`, which is verified in the same way. ``--own-caches`` is for
models whose cache llama.cpp cannot partly share between sequences. ``--needs-indexer`` is for models in which it
aborts on a shard without a sparse-attention indexer.

The program reads the header from stdin. It prints a `Survey` as one line of JSON, and a second line if the model can be
sharded. If the model cannot run, it prints the reason to stderr and exits with status 1.

With ``--confirm`` it instead tests whether the rules by which a stored model is sharded hold for this library.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import MeshdError, ModelRefused
from meshd.inference.llama_engine.conformance.assumptions import REMEDY, Feature
from meshd.inference.llama_engine.conformance.identity import unpinned_identity
from meshd.inference.llama_engine.conformance.verdict import require_feature
from meshd.inference.llama_engine.graph.passage import RangePortFinder
from meshd.inference.llama_engine.survey.crossings import Crossings
from meshd.inference.llama_engine.survey.trace import GraphTrace, traced
from meshd.inference.llama_engine.weights.slices import GgufSlice, cut_slice, whole_outline, without_tokenizer
from meshd.models.formats.manifest import read_facts
from meshd.models.formats.spec import group_tensors
from meshd.models.gguf.architectures import Architecture, Survey, architecture_of, facts_of, layout_of, text_only
from meshd.models.gguf.division import INDEXER_TYPES, Division
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part
from meshd.vocabulary import LayerRange

# The analysis tests whether the model's structure repeats every 1, 2 or 4 layers (`Survey.stride`).
_STRIDES: Final = (1, 2, 4)
# The full model's graph is traced with `_TOKENS` as input. Shards are traced with zeros, because they receive no real
# token ids.
_TOKENS, _NO_TOKENS = (1, 2), (0, 0)
# Cache sizes are measured with this many KV cells. At this size, even a cache that stores only every fourth token is a
# whole number of allocation units.
_SIZED_CELLS: Final = 1024


class _Surveyor:
    """Analyses one model by comparing the graphs of its slices with the full model's graph.

    ``metadata`` and ``tensors`` come from the original file, and ``folder`` holds the config derived from them.
    """

    def __init__(
        self, folder: Path, metadata: Mapping[str, Any], tensors: Mapping[str, Any], *, own_caches: bool
    ) -> None:
        self._own_caches = own_caches
        self._folder, self._config = folder, json.loads((folder / "config.json").read_bytes())
        self._count = int(self._config["num_hidden_layers"])
        parts = [Part(name, TYPES[kind], tuple(shape), None) for name, (kind, shape) in tensors.items()]
        shared = {name: bytes.fromhex(data) for name, (_, data) in self._config["gguf"]["shared"].items()}
        parts = [
            replace(part, pieces=partial(iter, (shared[part.name],))) if part.name in shared else part for part in parts
        ]
        keys = {key: (kind, value) for key, (kind, value) in metadata.items() if text_only(key)}
        self._original = GgufSlice(folder, keys | without_tokenizer(self._config["model_type"], parts), parts)
        stored = self._config["gguf"]["types"]
        self._anatomy = group_tensors(stored, self._count, None)
        self._holes = {part.name: part for part in parts if part.name in stored}

    def surveys(self) -> Iterator[Survey]:
        """Yield a description (survey) of the unsharded model, and then a second one if sharding can be verified.

        Raises ModelRefused.
        """
        with self._traced(self._original, _TOKENS) as whole:
            width = self._config["hidden_size"]
            embedding, output = whole.embedding(width), whole.layer_output(self._count, width)
            uncut = self._uncut(whole)
            layers = whole.fingerprints(output, range(self._count), range(self._count)) if output else []
        yield uncut
        if embedding and output:
            # Llama 4 is tested only in groups of four layers, because llama.cpp aborts on smaller groups.
            strides = (4,) if self._config["model_type"] == "llama4" else _STRIDES
            cuts = (replace(uncut, stride=n, embedding=embedding, output=output) for n in strides if n < self._count)
            if (found := next((cut for cut in cuts if self._holds(cut, layers)), None)) is not None:
                yield found

    def sharded_surveys(self, *, needs_indexer: bool = False) -> Iterator[Survey]:
        """Yield a description (survey) of the unsharded model, and then a second one if sharding can be verified.

        The second uses a `Division`, which lets shards exchange more than one tensor per token.
        """
        with self._traced(self._original, _TOKENS) as whole:
            uncut = self._uncut(whole)
            yield uncut
            crossings = Crossings(whole, self._count, uncut.lookup)
            if (proposed := crossings.division()) is None or not proposed.cuts:
                return
            indexer_layers = crossings.indexer_layers() if needs_indexer else self._implicit_indexer_layers(crossings)
            proposed = replace(proposed, indexer_layers=indexer_layers)
            cut = replace(uncut, stride=1, embedding=crossings.embedding, output=crossings.output)
            # Try three ways of sharding: as proposed, with per-layer scale factors restored, and with every layer
            # keeping its original index in its shard.
            tried = (proposed, replace(proposed, factors=crossings.factors()), replace(proposed, lead=self._count))
            for division in dict.fromkeys(tried):
                if self._division_holds(replace(cut, division=division), division, whole):
                    yield replace(cut, division=division)
                    return

    def confirms(self, survey: Survey) -> bool:
        """Whether a survey that another library has made also holds for this one."""
        with self._traced(self._original, _TOKENS) as whole:
            uncut = self._uncut(whole)
            output = uncut.output if survey.stride else survey.output
            if uncut != replace(
                survey, stride=0, embedding="", output=output, division=None, library="", needs_llama=""
            ):
                return False
            if survey.division:
                return self._division_holds(survey, survey.division, whole)
            layers = whole.fingerprints(survey.output, range(self._count), range(self._count))
        return not survey.stride or (bool(layers) and self._holds(survey, layers))

    def _implicit_indexer_layers(self, crossings: Crossings) -> tuple[int, ...]:
        """Return the layers with an indexer, if only some have one and the metadata does not say which."""
        # Models with per-session caches declare these layers through other keys, such as their compression ratios.
        is_declared = self._own_caches or f"{self._config['model_type']}.{INDEXER_TYPES}" in self._original.metadata
        layers = crossings.indexer_layers()
        return () if is_declared or len(layers) == self._count else layers

    def _uncut(self, whole: GraphTrace) -> Survey:
        width = self._config["hidden_size"]
        last_output = f"{whole.layer_output(self._count, width)}-{self._count - 1}"
        last = whole.head_input(width, self._holes["token_embd.weight"].shape[0], last_output)
        uncut = replace(whole.memory(self._count), lookup=whole.lookup(width), output=last)
        if self._own_caches:
            uncut = self._with_own_caches(uncut)
        with self._traced(self._slice(uncut, LayerRange(0, self._count)), _TOKENS) as stored:
            if stored.fingerprint_of_all() != whole.fingerprint_of_all():
                raise ModelRefused("llama.cpp computes it differently from the parts of the file that meshd stores")
        return uncut

    def _with_own_caches(self, survey: Survey) -> Survey:
        """Return the survey with cache sizes for a model whose sessions cannot share a cache.

        Memory that does not grow with the cell count, such as a sliding window's ring buffer, counts as session state.
        Each token counts twice, because it is stored in the context and in its session's saved state
        (`swapping_pool.py`).
        """
        sizes = []
        for cells in (_SIZED_CELLS, 2 * _SIZED_CELLS):
            with traced(self._original, _TOKENS, own_caches=True, cells=cells) as graph:
                sizes.append(graph.cache_bytes(self._count))
        pairs = list(zip(*sizes, strict=True))
        cached = tuple(-((small - large) // _SIZED_CELLS) for small, large in pairs)
        return replace(
            survey, cached=cached, states=tuple(2 * small - large for small, large in pairs), own_caches=True
        )

    def _division_holds(self, survey: Survey, division: Division, whole: GraphTrace) -> bool:
        """Whether the layer ranges of ``division`` compute the same results as the full model.

        Each range is tested alone, and as the start of a slice that runs to the end.
        """
        pieces = division.pieces(self._count)
        wanted = self._fingerprints(survey, division, LayerRange(0, self._count), whole)
        rests = [LayerRange(piece.start, self._count) for piece in reversed(pieces[:-1])]
        try:
            for layers in (*pieces, *rests):
                tokens = _TOKENS if division.reads_ids(layers) else _NO_TOKENS
                with self._traced(self._slice(survey, layers), tokens) as part:
                    found = self._fingerprints(survey, division, layers, part)
                    if part.span != survey.span or None in found.values() or not found.items() <= wanted.items():
                        return False
        except (MeshdError, MemoryError):
            return False
        return True

    def _fingerprints(
        self, survey: Survey, division: Division, layers: LayerRange, graph: GraphTrace
    ) -> dict[int, int | None]:
        """Return the graph hashes of the output head and of each indivisible range in ``layers``, keyed by first layer."""
        layout = layout_of(self._facts(survey).values, layers)
        passages = RangePortFinder(survey, division, layers, layout, self._config["hidden_size"])
        ranges = [(piece.start, piece.end) for piece in division.pieces(self._count) if layers.covers(piece)]
        if layers.end == self._count:
            ranges.append((self._count, self._count))
        numbers = {block: layout.blocks[block] for block in layout.real}
        absent = self._holes.keys() - self._anatomy.names(layers)
        return {start: graph.fingerprint_of(passages.between(start, end), numbers, absent) for start, end in ranges}

    def _traced(self, piece: GgufSlice, tokens: Sequence[int]) -> AbstractContextManager[GraphTrace]:
        return traced(piece, tokens, own_caches=self._own_caches)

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
        with self._traced(self._slice(survey, layers), _NO_TOKENS) as part:
            if part.span != survey.span or not part.has(survey.lookup, survey.embedding):
                return False
            entry = survey.embedding if layers.start else ""
            found = part.fingerprints(survey.output, layout.blocks, layout.real, entry, absent)
        end = layers.end + (layers.end == self._count)  # The output head's fingerprint follows the last layer's.
        return found[: end - layers.start] == wanted[layers.start : end]

    def _slice(self, survey: Survey, layers: LayerRange) -> GgufSlice:
        return cut_slice(self._folder, self._facts(survey), self._holes, self._holes, layers)

    def _facts(self, survey: Survey, /) -> Any:
        return facts_of(self._config, survey)


class _TableSurveyor(_Surveyor):
    """Analyses a model whose slices follow the table of architectures instead of a survey."""

    def confirms_rules(self, rules: Architecture) -> bool:
        """Whether the table's ``rules`` hold for this library."""
        with self._traced(self._original, _TOKENS) as whole:
            layers = whole.fingerprints(rules.output, range(self._count), range(self._count))
            sized = whole.memory(self._count)
        lookup = rules.lookup or rules.embedding
        cut = replace(sized, stride=rules.stride, lookup=lookup, embedding=rules.embedding, output=rules.output)
        return bool(layers) and self._holds(cut, layers)

    def _facts(self, _survey: Survey, /) -> Any:
        return facts_of(self._config, None)


def confirm(folder: Path) -> None:
    """Raise ModelRefused unless the stored model's shards compute the same as the whole model with this library."""
    facts = read_facts(folder)
    whole = whole_outline(folder)
    tensors = {part.name: (part.kind.name, part.shape) for part in whole.parts}
    if facts.survey is None:
        surveyor = _TableSurveyor(folder, whole.metadata, tensors, own_caches=False)
        if not surveyor.confirms_rules(architecture_of(facts.values)):
            raise ModelRefused(f"meshd cannot shard this llama.cpp's graph of {facts.architecture}; {REMEDY}")
    elif not _Surveyor(folder, whole.metadata, tensors, own_caches=facts.survey.own_caches).confirms(facts.survey):
        raise ModelRefused(
            "the model was pulled with a llama.cpp that shards it differently:"
            " install that one here, or remove the model and pull it again"
        )


def main(arguments: list[str]) -> int:
    """Analyse the model given on the command line, print the results, and return the exit status."""
    parser = argparse.ArgumentParser(prog="survey")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--divide", action="store_true")
    parser.add_argument("--own-caches", action="store_true")
    parser.add_argument("--needs-indexer", action="store_true")
    parser.add_argument("--confirm", action="store_true")
    given = parser.parse_args(arguments)
    try:
        require_feature(Feature.SURVEY)
        if given.confirm:
            confirm(given.folder)
            return 0
        surveyor = _Surveyor(given.folder, *json.load(sys.stdin.buffer), own_caches=given.own_caches)
        surveys = surveyor.sharded_surveys(needs_indexer=given.needs_indexer) if given.divide else surveyor.surveys()
        for survey in surveys:
            sys.stdout.buffer.write(msgspec.json.encode(replace(survey, library=unpinned_identity())) + b"\n")
            sys.stdout.flush()
    except (MeshdError, MemoryError) as error:
        sys.stderr.write(f"{error.message if isinstance(error, MeshdError) else error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
