"""The manifest (``meshd-manifest.json``) of a stored model, and the digest that nodes compare before working together.

The digest hashes the canonical config, the tokenizer's files, and every tensor's name, dtype, shape and SHA-256. Moving
tensors between files does not change it, but changing one weight does. A dtype variant (``@int8``) has its own digest.
Functions raise ModelRefused for a manifest that cannot be read.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.dtypes import GGUF, SAFETENSORS, WIRE_BYTES
from meshd.models.files import file_sha256
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, is_plain_file_name, parse_json_untrusted, read_capped
from meshd.models.gguf.architectures import GgufFacts, Survey, facts_of
from meshd.vocabulary import ModelSpec

MANIFEST_FILE: Final = "meshd-manifest.json"
# Each kind of model has its own manifest format version, so that releases which cannot run the model reject its
# manifest. Format 1 is used for a safetensors checkpoint.
FORMAT: Final = 1
# Format 2 is used for a GGUF model.
GGUF_FORMAT: Final = 2
# Format 3 is used for a GGUF model whose manifest records each layer's cache sizes (a `Survey`).
SURVEY_FORMAT: Final = 3
# Format 4 is used if the model needs per-session caches, or if its digest covers how it is sharded (a `Division`).
OWN_CACHES_FORMAT: Final = 4
# Format 5 is the shardable form of a model that earlier releases run unsharded (see `forms.py`).
DIVIDED_FORMAT: Final = 5
# Format 6 is like format 5, but earlier releases would build its shards wrongly (`Division.is_extended`).
EXTENDED_FORMAT: Final = 6
# Format 7 is used if the pinned llama.cpp lacks the architecture. Earlier releases would claim layers and fail to load.
UNPINNED_FORMAT: Final = 7
# Format 8 is used if the embedding table has more rows than the model has tokens, which earlier releases cannot load.
PADDED_FORMAT: Final = 8
NEWEST_FORMAT: Final = PADDED_FORMAT
DIGEST_CHARS: Final = 32  # Digests are truncated to 128 bits, because node advertisements carry them.

TOKENIZER_FILES: Final = (
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("chat_template.jinja", "chat_template.json", "vocab.json", "merges.txt"),
)

# These keys of ``config.json`` are left out of the model's digest.
_UNHASHED_CONFIG: Final = frozenset({"_name_or_path", "transformers_version", "_commit_hash", "torch_dtype", "dtype"})
_SURVEYED_HEAD: Final = "surveyed_draft_head"  # This key replaces "draft_head" (`SidecarRecord.surveyed`).


@dataclass(frozen=True, slots=True)
class TensorRecord:
    """One tensor of a manifest. ``sha256`` is empty for a tensor whose file was missing when the model was stored."""

    file: str
    dtype: str
    shape: tuple[int, ...]
    sha256: str


@dataclass(frozen=True, slots=True)
class SidecarRecord:
    """The hash and size of an optional model file (see `sidecars.py`), which the digest does not cover.

    ``surveyed`` marks a draft head that earlier releases cannot run (`gguf/draft_head.py`). The manifest lists it under
    a key that they ignore.
    """

    sha256: str
    size_bytes: int
    surveyed: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Provenance:
    """A model's origin, kept for updates: its Hub revision, its files' ETags, and the user's overrides."""

    # Updates follow this branch, tag or commit, which the user chose. An empty string means the main branch.
    revision: str = ""
    # These are the ETags of the source files on the Hub, with "" for a file that did not exist.
    etags: dict[str, str] = field(default_factory=dict)
    # This lists the files that the user overrode: "template" for the chat template, "projector" for the vision
    # projector.
    own: tuple[str, ...] = ()
    # This is true if the Hub's hash or the user confirmed that the local source files are complete, so that runs of
    # zeros are not treated as an unfinished download.
    trusts_zeros: bool = False


@dataclass(frozen=True, slots=True)
class Manifest:
    """The record of a stored model. ``spec.name`` is the name it was pulled under."""

    spec: ModelSpec
    source: str
    config_sha256: str
    tokenizer_sha256: str
    tensors: Mapping[str, TensorRecord]
    revision: str = ""  # A model from the Hugging Face Hub records the commit that it was downloaded from.
    projector: SidecarRecord | None = None
    survey: Survey | None = None
    draft_head: SidecarRecord | None = None
    origin: Provenance | None = None
    # This is true for a shardable model that earlier releases can run only unsharded. Its digest ignores the shard
    # boundaries, so that all releases compute the same digest (see `forms.py`).
    divided: bool = False

    @property
    def missing_files(self) -> tuple[str, ...]:
        """The weight files that were missing when the model was stored. This device cannot serve their layers."""
        return tuple(sorted({record.file for record in self.tensors.values() if not record.sha256}))


def config_sha256(config: Mapping[str, Any]) -> str:
    """Return the hash of a config, ignoring its formatting and tool-specific keys."""
    kept = {key: value for key, value in config.items() if key not in _UNHASHED_CONFIG}
    return hashlib.sha256(_canonical(kept)).hexdigest()


def tokenizer_sha256(folder: Path) -> str:
    """Return a combined hash of the tokenizer files, including the chat template."""
    total = hashlib.sha256()
    for name in TOKENIZER_FILES:
        path = folder / name
        if not path.is_file():
            continue
        if path.stat().st_size > JSON_CAP_BYTES:
            raise ModelRefused(f"{name} is larger than {JSON_CAP_BYTES} bytes")
        total.update(f"{name} {file_sha256(path)}\n".encode())
    return total.hexdigest()


def digest_of(
    config: str, tokenizer: str, tensors: Mapping[str, TensorRecord], dtype: str, survey: Survey | None = None
) -> str:
    """Compute the digest that identifies a model from the hashes of its parts.

    If ``survey`` describes how the model is sharded (a `Division`), the digest covers that too. Callers omit ``survey``
    if `Manifest.divided` is set.
    """
    total = hashlib.sha256(f"meshd model 1\n{config}\n{tokenizer}\n{dtype}\n".encode())
    if survey is not None and survey.division is not None:
        total.update(_canonical(["divided", survey.division.column_widths]))
    for name in sorted(tensors):
        record = tensors[name]
        total.update(_canonical([name, record.dtype, list(record.shape), record.sha256]))
    return total.hexdigest()[:DIGEST_CHARS]


def as_dtype(spec: ModelSpec, dtype: str) -> ModelSpec:
    """Return the spec of the same model run in another dtype, with its own name (``@int8``), digest and sizes.

    The int8 layer sizes include a scale for each weight row. int8 does not change the size of the KV cache, or of the
    embedding table, which is only used for lookups.
    """
    if dtype == spec.dtype:
        return spec
    if dtype not in SAFETENSORS:
        raise ModelRefused(f"{dtype!r} is not a dtype; there are {', '.join(SAFETENSORS)}")
    if spec.dtype not in SAFETENSORS:
        raise ModelRefused(f"{spec.name} is a GGUF: it is computed as it is stored ({spec.dtype})")
    name = f"{spec.name}@{dtype}"
    digest = _digest_in(dtype, spec.digest)
    if dtype == "int8":
        halves = 4 if spec.dtype == "fp32" else 2
        layers = tuple(-(-size // halves) + size // 64 for size in spec.layer_bytes)
        return replace(spec, name=name, digest=digest, dtype=dtype, layer_bytes=layers)
    up, down = WIRE_BYTES[SAFETENSORS[dtype].wire], WIRE_BYTES[spec.dtype]

    def scaled(size: int) -> int:
        return -(-size * up // down)

    return replace(
        spec,
        name=name,
        digest=digest,
        dtype=dtype,
        layer_bytes=tuple(scaled(size) for size in spec.layer_bytes),
        embed_bytes=scaled(spec.embed_bytes),
        head_bytes=scaled(spec.head_bytes),
        kv_bytes_per_token_layer=scaled(spec.kv_bytes_per_token_layer),
    )


def digests_in_all_dtypes(stored: Iterable[str]) -> set[str]:
    """Return the ``stored`` digests plus the digests of all their dtype variants."""
    return {each for digest in stored for each in (digest, *(_digest_in(dtype, digest) for dtype in SAFETENSORS))}


def _digest_in(dtype: str, stored: str) -> str:
    return hashlib.sha256(f"{stored}@{dtype}".encode()).hexdigest()[:DIGEST_CHARS]


def format_of(manifest: Manifest) -> int:
    """Return the lowest format number that can represent the manifest."""
    table = manifest.tensors.get("token_embd.weight")
    if manifest.survey and table and table.shape and table.shape[0] > manifest.spec.vocab_size:
        return PADDED_FORMAT
    if manifest.survey and manifest.survey.needs_llama:
        return UNPINNED_FORMAT
    division = manifest.survey.division if manifest.survey else None
    if division and division.is_extended:
        return EXTENDED_FORMAT
    if manifest.divided:
        return DIVIDED_FORMAT
    if manifest.survey is not None:
        return OWN_CACHES_FORMAT if division or manifest.survey.own_caches else SURVEY_FORMAT
    return GGUF_FORMAT if manifest.spec.dtype in GGUF else FORMAT


def write_manifest(folder: Path, manifest: Manifest) -> None:
    """Write the manifest into a folder that is not installed yet."""
    given = {key: value for key, value in asdict(manifest).items() if value is not None}
    del given["divided"]  # This field is not written, because the manifest's format number already implies its value.
    for key in given.keys() & {"projector", "draft_head"}:
        if given[key].pop("surveyed"):
            given[_SURVEYED_HEAD] = given.pop(key)
    document = {"format": format_of(manifest), **given}
    (folder / MANIFEST_FILE).write_bytes(json.dumps(document, indent=1, sort_keys=True).encode())


def read_manifest(folder: Path) -> Manifest:
    """Read and validate a folder's manifest, which is as untrusted as the rest of the folder."""
    return parse_manifest_untrusted(read_capped(folder / MANIFEST_FILE, JSON_CAP_BYTES))


def read_facts(folder: Path) -> GgufFacts:
    """Read the GGUF metadata of the model stored in ``folder``. Raises ModelRefused."""
    config = parse_json_untrusted(read_capped(folder / "config.json", JSON_CAP_BYTES), "config.json")
    if (facts := facts_of(config, read_manifest(folder).survey)) is None:
        raise ModelRefused(f"{folder.name} is not a GGUF model")
    return facts


def parse_manifest_untrusted(text: bytes) -> Manifest:
    """Parse and validate a manifest from a file or a peer. Raises only ModelRefused."""
    document = parse_json_untrusted(text, MANIFEST_FILE)
    if document.get("format") not in range(FORMAT, NEWEST_FORMAT + 1):
        raise ModelRefused(
            f"{MANIFEST_FILE} has format {document.get('format')!r}, this version reads {FORMAT} to {NEWEST_FORMAT}"
        )
    try:
        manifest = Manifest(
            spec=_spec(document["spec"]),
            source=_text(document["source"]),
            config_sha256=_text(document["config_sha256"]),
            tokenizer_sha256=_text(document["tokenizer_sha256"]),
            tensors={name: _record(name, entry) for name, entry in document["tensors"].items()},
            revision=_text(document.get("revision", "")),
            projector=_sidecar(document, "projector"),
            draft_head=_sidecar(document, "draft_head") or _sidecar(document, _SURVEYED_HEAD),
            survey=msgspec.convert(document.get("survey"), Survey | None),
            origin=msgspec.convert(document.get("origin"), Provenance | None),
            divided=document["format"] in (DIVIDED_FORMAT, EXTENDED_FORMAT),
        )
    except (KeyError, TypeError, ValueError, AttributeError, msgspec.ValidationError) as error:
        raise ModelRefused(f"{MANIFEST_FILE} is damaged: {error!r}") from error
    if (survey := manifest.survey) is not None:
        count = manifest.spec.num_layers
        if {len(survey.cached), len(survey.states)} != {count} or max((survey.stride, *survey.windowed)) >= count:
            raise ModelRefused(f"{MANIFEST_FILE} is damaged: its survey is not one of {count} layers")
        division = survey.division
        if division and not (division.fits(count) and division.width == manifest.spec.hidden_size):
            raise ModelRefused(f"{MANIFEST_FILE} is damaged: its division is not one of this model")
        if document["format"] >= UNPINNED_FORMAT:
            manifest = replace(manifest, divided=survey.is_divided_form)
    if manifest.divided and not (survey and survey.division):
        raise ModelRefused(f"{MANIFEST_FILE} is damaged: it lacks its division")
    if document["format"] != format_of(manifest):
        raise ModelRefused(f"{MANIFEST_FILE} is damaged: {manifest.spec.dtype} has another format")
    covered = None if manifest.divided else survey
    found = digest_of(manifest.config_sha256, manifest.tokenizer_sha256, manifest.tensors, manifest.spec.dtype, covered)
    if found != manifest.spec.digest:
        raise ModelRefused(f"{MANIFEST_FILE} is damaged: its digest is not that of its tensors")
    return manifest


def _spec(value: Mapping[str, Any]) -> ModelSpec:
    known = {each.name for each in fields(ModelSpec)}
    if set(value) != known:
        raise ValueError(f"spec has other fields: {sorted(known.symmetric_difference(value))}")
    naturals = (
        "num_layers",
        "hidden_size",
        "vocab_size",
        "embed_bytes",
        "head_bytes",
        "kv_bytes_per_token_layer",
        "context",
    )
    lists = {key: tuple(_natural(item) for item in value[key]) for key in ("layer_bytes", "eos_ids")}
    bos = value["bos_id"]
    if value["dtype"] not in SAFETENSORS and value["dtype"] not in GGUF:
        raise ValueError(f"{value['dtype']!r} is not a dtype")
    if not isinstance(value["tied"], bool) or len(lists["layer_bytes"]) != value["num_layers"]:
        raise ValueError("spec disagrees with itself")
    return ModelSpec(
        name=_text(value["name"]),
        digest=_text(value["digest"]),
        dtype=_text(value["dtype"]),
        tied=value["tied"],
        bos_id=None if bos is None else _natural(bos),
        layer_bytes=lists["layer_bytes"],
        eos_ids=lists["eos_ids"],
        **{key: _natural(value[key]) for key in naturals},
    )


def _record(name: str, entry: Mapping[str, Any]) -> TensorRecord:
    file, sha256 = _text(entry["file"]), _text(entry["sha256"])
    if not is_plain_file_name(file) or len(sha256) not in (0, 64):
        raise ValueError(f"tensor {name!r} has a damaged record")
    return TensorRecord(file, _text(entry["dtype"]), tuple(_natural(size) for size in entry["shape"]), sha256)


def _sidecar(document: Mapping[str, Any], key: str) -> SidecarRecord | None:
    if key not in document:
        return None
    entry = document[key]
    if len(_text(entry["sha256"])) != 64:
        raise ValueError(f"the {key} has a damaged record")
    return SidecarRecord(entry["sha256"], _natural(entry["size_bytes"]), surveyed=key == _SURVEYED_HEAD)


def _text(value: Any) -> str:
    if not isinstance(value, str) or len(value) > 4096:
        raise ValueError(f"{value!r} is not a text")
    return value


def _natural(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 1 << 60:
        raise ValueError(f"{value!r} is not a size")
    return value


def _canonical(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()
