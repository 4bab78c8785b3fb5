"""Reads sentence-transformers settings: pooling, dense layers, normalisation, length and tokenizer.

A folder lists its modules in ``modules.json``. As in sentence-transformers, an encoder without that file uses mean
pooling, and a classifier with one label is a cross-encoder. An unsupported feature raises ModelRefused, which names it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec import structs
from tokenizers import Tokenizer
from tokenizers.implementations import BertWordPieceTokenizer

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_tensors import read_file_header, read_headers
from meshd.models.formats.checkpoint import (
    JSON_CAP_BYTES,
    SINGLE_FILE,
    TensorInfo,
    read_capped,
    read_checkpoint,
    read_header,
    read_json,
)
from meshd.models.gguf.embedder import EmbedderSpec, HeadStep, PoolingMode
from meshd.models.gguf.tokenizer import Json
from meshd.models.quantize.conversion import count_in
from meshd.models.tokenizer.tokenizer_json import TOKENIZER_FILE

_MODULES_FILE: Final = "modules.json"
# This matches the allowed names for a module's subfolder.
_FOLDER: Final = re.compile(r"\w[\w.-]*", re.ASCII)
# This maps sentence-transformers' pooling names, including the flags of older versions, to meshd's. The order is the
# one in which older versions concatenate the results of several modes.
_POOLING: Final[Mapping[str, PoolingMode]] = {
    **dict.fromkeys(("cls", "cls_token"), "cls"),
    **dict.fromkeys(("max", "max_tokens"), "max"),
    **dict.fromkeys(("mean", "mean_tokens"), "mean"),
    "mean_sqrt_len_tokens": "mean_sqrt_len",
    **dict.fromkeys(("weightedmean", "weightedmean_tokens"), "weighted_mean"),
    "lasttoken": "last",
}
_ACTIVATIONS: Final[Mapping[str, HeadStep]] = {
    "Identity": "linear",
    "Tanh": "tanh",
    "GELU": "gelu",
    "SiLU": "silu",
    "ReLU": "relu",
}


@dataclass(frozen=True, slots=True)
class CheckpointFiles:
    """Gives access by name to the files of a local folder or a Hub repository."""

    origin: Path | HubRepository

    def path(self, name: str) -> Path | None:
        """Return the local path of a small file, downloading it if needed, or None if it does not exist."""
        if isinstance(self.origin, Path):
            return self.origin / name if (self.origin / name).is_file() else None
        remote = self.origin.describe(name)
        return self.origin.fetch([remote], None)[0] if remote is not None else None

    def json(self, name: str) -> Json:
        """Read a JSON object from a file, or return an empty dict if the file does not exist."""
        return read_json(path) if (path := self.path(name)) else {}

    def tensors(self, module: str = "") -> list[TensorInfo]:
        """Return the tensors of the checkpoint, or of the subfolder ``module``, whose file names then include that folder."""
        origin, file = self.origin, f"{module}/{SINGLE_FILE}"
        if not isinstance(origin, Path):
            return list(read_file_header(origin, origin.require(file))) if module else read_headers(origin)
        if not module:
            checkpoint = read_checkpoint(origin)
            return list(checkpoint.need(checkpoint.names))
        if not (origin / file).is_file():
            raise ModelRefused(f"{origin} has no file {file}")
        return [TensorInfo(t.name, file, t.dtype, t.shape, t.start, t.end) for t in read_header(origin / file)]

    def modules(self) -> list[tuple[str, str]]:
        """Return the class and folder of each module in ``modules.json``."""
        if (path := self.path(_MODULES_FILE)) is None:
            return []
        try:
            listed = json.loads(read_capped(path, JSON_CAP_BYTES))
            found = [(module["type"].rpartition(".")[2], module["path"]) for module in listed]
            if all(not folder or _FOLDER.fullmatch(folder) for _, folder in found):
                return found
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            pass
        raise ModelRefused(f"{_MODULES_FILE} is not a list of modules, each with a type and a folder beside it")


@dataclass(frozen=True, slots=True)
class HeadModule:
    """A module with weights that runs after an embedding model's pooling.

    ``name`` is its name in the GGUF, and ``source`` is its name in the checkpoint subfolder ``folder``.
    """

    name: str
    folder: str
    source: str
    shape: tuple[int, ...]


def is_classifier(config: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint is a sequence classifier."""
    return "ForSequenceClassification" in str(config.get("architectures"))


def read_tokenizer(files: CheckpointFiles) -> Any:
    """Load the checkpoint's tokenizer, with its saved truncation and padding disabled."""
    settings = files.json("tokenizer_config.json")
    if settings.get("truncation_side", "right") != "right":
        raise ModelRefused("tokenizer_config.json cuts long texts on the left, which meshd does not do")
    whole = files.path(TOKENIZER_FILE)
    words = None if whole else files.path("vocab.txt")
    if not (whole or words):
        raise ModelRefused(f"an embedding model needs its tokenizer: there is no {TOKENIZER_FILE}, and no vocab.txt")
    try:
        if whole:
            tokenizer = Tokenizer.from_str(read_capped(whole, JSON_CAP_BYTES).decode("utf-8-sig"))
        else:
            options = {"lowercase": settings.get("do_lower_case", True), "strip_accents": settings.get("strip_accents")}
            tokenizer = Tokenizer.from_str(BertWordPieceTokenizer(str(words), **options).to_str())
    except Exception as error:  # `tokenizers` raises a bare Exception for anything it cannot read.
        raise ModelRefused(f"{TOKENIZER_FILE if whole else 'vocab.txt'} cannot be used: {error}") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def _shortened(context: int, length: object) -> int:
    """Cap ``context`` at a config's maximum ``length``, which may also be written as ``"256"`` or ``256.0``."""
    try:
        return context if length is None else int(min(context, float(str(length))))
    except (ValueError, OverflowError):
        raise ModelRefused(f"max_seq_length or model_max_length is {length!r:.40}, and must be a count") from None


def read_pipeline(
    files: CheckpointFiles, layers: EmbedderSpec, tokenizer: Any
) -> tuple[EmbedderSpec, list[HeadModule]]:
    """Return an embedding model's complete spec, and the weights that its head modules add.

    ``layers`` is the spec derived from the transformer checkpoint alone.
    """
    own, general = files.json("sentence_bert_config.json"), files.json("config_sentence_transformers.json")
    length = own.get("max_seq_length") or files.json("tokenizer_config.json").get("model_max_length")
    prompts, chosen = general.get("prompts"), general.get("default_prompt_name")
    spec = structs.replace(
        layers,
        context=_shortened(layers.context, length),
        lowercase=own.get("do_lower_case") is True,
        prompt=str(prompts.get(str(chosen)) or "") if isinstance(prompts, dict) else "",
        **_special_ids(tokenizer, layers),
    )
    modules = [each for each in files.modules() if each != ("Transformer", "") and each[0] != "Dropout"]
    if spec.task == "rerank":
        if modules:
            raise _not_computed(modules[0][0])
        return structs.replace(spec, sigmoid=_has_sigmoid(files.json("config.json"), general)), []
    spec, weights = _with_modules(spec, files, modules) if modules else (spec, [])
    if general.get("truncate_dim") is not None:
        spec = structs.replace(spec, dimensions=min(spec.dimensions, count_in(general, "truncate_dim")))
    return spec, weights


def _with_modules(
    spec: EmbedderSpec, files: CheckpointFiles, modules: Sequence[tuple[str, str]]
) -> tuple[EmbedderSpec, list[HeadModule]]:
    """Add the modules that follow the transformer: the pooling, and then the steps of the head."""
    (first, folder), *rest = modules
    if first != "Pooling":  # Models without pooling, such as ColBERT, produce one vector per token.
        raise _not_computed(first)
    modes = _pooling_modes(files, folder, spec)
    width, head, weights = spec.dimensions * len(modes), list[tuple[str, HeadStep]](), list[HeadModule]()
    normalize = bool(rest) and rest[-1][0] == "Normalize"
    for kind, folder in rest[:-1] if normalize else rest:
        name = f"dense_{len(weights) + 2}"
        if kind == "Dense":
            config = _module_config(files, folder)
            head.append((name, _activation(config, folder)))
            weights.append(HeadModule(name, folder, "linear", (count_in(config, "out_features"), width)))
            width = weights[-1].shape[0]
        elif kind == "LayerNorm":
            head.append((name, "norm"))
            weights.append(HeadModule(name, folder, "norm", (width,)))
        elif kind == "Normalize":
            head.append(("", "unit"))
        else:
            raise _not_computed(kind)
    pooling = modes if len(modes) > 1 else modes[0]
    return structs.replace(spec, pooling=pooling, head=tuple(head), dimensions=width, normalize=normalize), weights


def _not_computed(kind: str) -> ModelRefused:
    return ModelRefused(f"{_MODULES_FILE} has a module {kind[:40]!r}, which meshd does not compute there")


def _module_config(files: CheckpointFiles, folder: str) -> Json:
    if config := files.json(f"{folder}/config.json"):
        return config
    raise ModelRefused(f"{_MODULES_FILE} lists {folder}, but {folder}/config.json is missing: copy the subfolders too")


def _special_ids(tokenizer: Any, layers: EmbedderSpec) -> dict[str, Any]:
    """Return the special token ids that the tokenizer puts before, between and after its input texts."""
    sample = tokenizer.encode("a", "b" if layers.task == "rerank" else None)
    places = [at for at, text in enumerate(sample.sequence_ids) if text is not None]
    if not places:
        raise ModelRefused(f"{TOKENIZER_FILE} makes no token of the text 'a'")
    first, last = places[0], places[-1]
    return {
        "before": tuple(sample.ids[:first]),
        "between": tuple(sample.ids[at] for at in range(first, last) if at not in places),
        "after": tuple(sample.ids[last + 1 :]),
        "typed": layers.typed and sample.type_ids[last] == 1,
    }


def _pooling_modes(files: CheckpointFiles, folder: str, spec: EmbedderSpec) -> tuple[PoolingMode, ...]:
    config = _module_config(files, folder)
    declared = config.get("pooling_mode") or [name for name in _POOLING if config.get(f"pooling_mode_{name}")] or "mean"
    names = list(map(str, declared if isinstance(declared, list) else [declared]))
    if unknown := [name for name in names if name not in _POOLING]:
        raise ModelRefused(f"{folder}/config.json pools by {unknown[0][:80]!r}, which meshd does not know")
    if spec.prompt and config.get("include_prompt") is False:
        raise ModelRefused(f"{folder}/config.json leaves the prompt out of the pooling, which meshd does not do")
    return tuple(_POOLING[name] for name in names)


def _activation(config: Json, folder: str) -> HeadStep:
    name = str(config.get("activation_function", "Tanh")).rpartition(".")[2]
    if name not in _ACTIVATIONS or config.get("use_residual"):
        raise ModelRefused(f"{folder}/config.json has a residual or an activation ({name[:40]}) that meshd lacks")
    return _ACTIVATIONS[name]


def _has_sigmoid(config: Json, general: Json) -> bool:
    """Return whether a cross-encoder's score passes through a sigmoid.

    Different sentence-transformers versions save this setting in three different places.
    """
    section = config.get("sentence_transformers")
    declared = general.get("activation_fn") or (section.get("activation_fn") if isinstance(section, dict) else None)
    name = str(declared or config.get("sbert_ce_default_activation_function") or "Sigmoid").rpartition(".")[2]
    if name not in ("Sigmoid", "Identity"):
        raise ModelRefused(f"this cross-encoder's scores go through {name[:40]!r}, which meshd does not compute")
    return name == "Sigmoid"
