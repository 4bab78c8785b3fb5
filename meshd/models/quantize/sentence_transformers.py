"""Reads what sentence-transformers puts around a checkpoint: pooling, dense layers, normalisation, length and tokenizer.

A folder lists its modules in ``modules.json``. An encoder without that file pools by the mean, and a classifier with one label
is a cross-encoder, as in that library. What meshd would not compute is refused by name. Errors: ModelRefused.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from msgspec import structs
from tokenizers import Tokenizer
from tokenizers.implementations import BertWordPieceTokenizer

from meshd.errors import ModelRefused
from meshd.models.checkpoint import JSON_CAP_BYTES, SINGLE_FILE, TensorInfo, read_capped, read_checkpoint, read_header
from meshd.models.gguf.embedder import EmbedderSpec, HeadStep, PoolingMode
from meshd.models.gguf.tokenizer import Json
from meshd.models.hub import HubRepository
from meshd.models.hub_tensors import read_file_header, read_headers
from meshd.models.tokenizer_json import TOKENIZER_FILE, read_json

_MODULES_FILE: Final = "modules.json"
_FOLDER: Final = re.compile(r"\w[\w.-]*", re.ASCII)
_POOLING: Final[Mapping[str, PoolingMode]] = {
    **dict.fromkeys(("mean", "mean_tokens"), "mean"),
    **dict.fromkeys(("cls", "cls_token"), "cls"),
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
    """The files of a folder or a repository, by their names inside it."""

    origin: Path | HubRepository

    def path(self, name: str) -> Path | None:
        """A small file on this disk; None if there is none of that name."""
        if isinstance(self.origin, Path):
            return self.origin / name if (self.origin / name).is_file() else None
        remote = self.origin.describe(name)
        return self.origin.fetch([remote], None)[0] if remote is not None else None

    def json(self, name: str) -> Json:
        """A JSON object; an absent file is an empty one."""
        return read_json(path) if (path := self.path(name)) else {}

    def tensors(self, module: str = "") -> list[TensorInfo]:
        """The checkpoint's tensors, or those of a module, whose files are then named with its folder."""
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
        """The class and the folder of each module that ``modules.json`` lists."""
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


def is_classifier(config: Mapping[str, Any]) -> bool:
    """True for a checkpoint that ends in a classifier of whole texts."""
    return "ForSequenceClassification" in str(config.get("architectures"))


def read_tokenizer(files: CheckpointFiles) -> Any:
    """The checkpoint's tokenizer, without the truncation and padding that it was saved with."""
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
    except Exception as error:  # the library raises bare Exception for anything it cannot read
        raise ModelRefused(f"{TOKENIZER_FILE if whole else 'vocab.txt'} cannot be used: {error}") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def read_pipeline(files: CheckpointFiles, layers: EmbedderSpec, tokenizer: Any) -> tuple[EmbedderSpec, list[str]]:
    """Complete ``layers``, which is what the checkpoint alone says. Also returns the folders of the head's dense layers."""
    own, general = files.json("sentence_bert_config.json"), files.json("config_sentence_transformers.json")
    length = own.get("max_seq_length") or files.json("tokenizer_config.json").get("model_max_length")
    prompts, chosen = general.get("prompts"), general.get("default_prompt_name")
    spec = structs.replace(
        layers,
        context=min(layers.context, length) if type(length) is int else layers.context,
        lowercase=own.get("do_lower_case") is True,
        prompt=str(prompts.get(str(chosen)) or "") if isinstance(prompts, dict) else "",
        **_special_ids(tokenizer, layers),
    )
    if spec.task == "rerank":
        spec = structs.replace(spec, sigmoid=_has_sigmoid(files.json("config.json"), general))
    dense: list[str] = []
    for kind, folder in files.modules():
        config = files.json(f"{folder}/config.json") if kind in ("Pooling", "Dense") else {}
        if kind == "Transformer" and not folder:
            continue
        if spec.task == "rerank" or spec.normalize or kind not in ("Pooling", "Dense", "Normalize"):
            raise ModelRefused(f"{_MODULES_FILE} has a module {kind[:40]!r}, which meshd does not compute there")
        if kind == "Pooling":
            spec = structs.replace(spec, pooling=_pooling(config, folder, spec))
        elif kind == "Dense":
            dense.append(folder)
            step = f"dense_{len(dense) + 1}", _activation(config, folder)
            spec = structs.replace(spec, head=(*spec.head, step), dimensions=config.get("out_features"))
        else:
            spec = structs.replace(spec, normalize=True)
    return spec, dense


def _special_ids(tokenizer: Any, layers: EmbedderSpec) -> dict[str, Any]:
    """What the tokenizer puts around a text, or around a pair."""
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


def _pooling(config: Json, folder: str, spec: EmbedderSpec) -> PoolingMode:
    flags = [key.removeprefix("pooling_mode_") for key in config if key.startswith("pooling_mode_") and config[key]]
    modes = config.get("pooling_mode") or flags
    mode = "+".join(map(str, modes)) if isinstance(modes, list) else str(modes)
    if mode not in _POOLING:
        raise ModelRefused(
            f"{folder}/config.json pools by {mode[:80]!r}; meshd has the mean, the first and the last token"
        )
    if spec.prompt and config.get("include_prompt") is False:
        raise ModelRefused(f"{folder}/config.json leaves the prompt out of the pooling, which meshd does not do")
    return _POOLING[mode]


def _activation(config: Json, folder: str) -> HeadStep:
    name = str(config.get("activation_function", "Tanh")).rpartition(".")[2]
    if name not in _ACTIVATIONS or config.get("use_residual"):
        raise ModelRefused(f"{folder}/config.json has a residual or an activation ({name[:40]}) that meshd lacks")
    return _ACTIVATIONS[name]


def _has_sigmoid(config: Json, general: Json) -> bool:
    """Versions of the library have saved a cross-encoder's activation in three places."""
    section = config.get("sentence_transformers")
    said = general.get("activation_fn") or (section.get("activation_fn") if isinstance(section, dict) else None)
    name = str(said or config.get("sbert_ce_default_activation_function") or "Sigmoid").rpartition(".")[2]
    if name not in ("Sigmoid", "Identity"):
        raise ModelRefused(f"this cross-encoder's scores go through {name[:40]!r}, which meshd does not compute")
    return name == "Sigmoid"
