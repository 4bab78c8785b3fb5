"""Everything that meshd assumes about llama.cpp beyond its stable C API, and the features that depend on it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

REMEDY: Final = "`meshd install gguf --llama pinned` restores the default llama.cpp"


class Feature(Enum):
    """Something that meshd can work without. The value tells the user what its loss means."""

    DEQUANTISERS = "token embeddings are dequantised more slowly"
    BUFFER_HOOKS = "long conversations are slower, and only plain KV caches are replicated"
    MAPPED_WEIGHTS = "each load writes its layers to the disk a second time"
    OWN_GRAPHS = "batches and long conversations are slower"
    KERNELS = "meshd's kernels are not used"
    STREAMING = "layers cannot run from the disk"
    SURVEY = "models of unlisted architectures cannot be analysed"
    REPLICATION = "KV caches are not replicated or saved to the disk"
    PAGED_CACHE = "responses pause while the KV cache grows, and sliding windows keep all tokens"
    STATE_MOVES = "models with recurrent layers are slower, especially with speculative decoding"
    Q8_CACHE = "a KV cache in q8 is unavailable"
    ATTENTION_SCALE = "Gemma 27B cannot be sharded"
    IMAGES = "images cannot be read"


@dataclass(frozen=True, slots=True)
class Assumption:
    """One assumption, which the function ``name`` in `ggml_checks` or `llama_checks` tests.

    If it fails, the ``features`` are lost. An assumption without features is basic: the library is then refused.
    """

    name: str
    subject: str
    features: tuple[Feature, ...] = ()


_NEED_GRAPHS: Final = (
    Feature.OWN_GRAPHS,
    Feature.KERNELS,
    Feature.STREAMING,
    Feature.SURVEY,
    Feature.PAGED_CACHE,
    Feature.STATE_MOVES,
)
_NEED_TENSOR_LIST: Final = (Feature.MAPPED_WEIGHTS, Feature.STREAMING, Feature.SURVEY, Feature.Q8_CACHE)

ASSUMPTIONS: Final = (
    Assumption("loading", "loading its libraries"),
    Assumption("major_version", "its major version"),
    Assumption("ggml_functions", "ggml's functions"),
    Assumption("operator_names", "the names of ggml's basic operators"),
    Assumption("tensor_struct", "ggml's tensor struct"),
    Assumption("tensor_types", "the names and sizes of ggml's types"),
    Assumption("backend_structs", "ggml's structs for devices and thread pools"),
    Assumption("arithmetic", "a matrix multiplication on the CPU"),
    Assumption("bindings", "the functions of the Python bindings"),
    Assumption("parameter_structs", "the structs of the Python bindings"),
    Assumption("error_log", "the log level of errors"),
    Assumption("sample_operators", "the operators that identify its rounding"),
    Assumption("type_traits", "ggml's table of dequantisers", (Feature.DEQUANTISERS,)),
    Assumption("buffer_struct", "ggml's buffer struct", (Feature.BUFFER_HOOKS,)),
    Assumption("model_class", "the parameters and tensors in the model's C++ class", _NEED_TENSOR_LIST),
    Assumption("node_names", "the graph nodes where hidden states enter and leave"),
    Assumption("batched_copies", "the batched copy of a saved state", (Feature.BUFFER_HOOKS,)),
    Assumption("graph_operands", "the operands of attention and cache operators", _NEED_GRAPHS),
    Assumption("graph_recording", "recording a graph without computing it", _NEED_GRAPHS),
    Assumption("kernel_operands", "the operands of the operators that meshd's kernels replace", (Feature.KERNELS,)),
    Assumption("kernel_results", "calling meshd's kernels from a graph", (Feature.KERNELS,)),
    Assumption("state_format", "the format of a saved state", (Feature.REPLICATION,)),
    Assumption("paged_attention", "continuing a sequence whose KV cells are gone", (Feature.PAGED_CACHE,)),
    Assumption("state_moves", "moving recurrent states between cells", (Feature.STATE_MOVES,)),
    Assumption("cache_discovery", "finding a model's caches in its graph and log", (Feature.SURVEY,)),
    Assumption("node_limit", "raising the limit on graph nodes", (Feature.Q8_CACHE,)),
    Assumption("attention_scale", "the attention scale in the model's C++ class", (Feature.ATTENTION_SCALE,)),
    Assumption("multimodal", "libmtmd and its parameter struct", (Feature.IMAGES,)),
)
"""The assumptions in the order of their checks, each of which may rely on the earlier ones.

The remaining assumptions differ by model, so an engine checks them with the model that it loads:

* Its shard boundaries and cache sizes are those in its survey or in the table of architectures (`comparison.py`).
* Its graph has the named nodes (`graph/nodes.py`, `head_context.py`, `graph/relative_bias.py`).
* Its nodes have only known operands and parameters (`graph/known_nodes.py`).
* Its graph moves recurrent states like those of the tiny models (`kv/deferring.py`).
* Its operands have shapes that meshd's kernels support (`kernels/coverage.py`).
* Its saved state fits a known pattern (`kv/state_format.py`, `kv/state_fields.py`).
* Only flash attention reads its KV caches, under masks that follow from the positions (`graph/cache_access.py`).
* llama.cpp's kernels round alike up to some batch size (`calibration.py`).
* The scale of a per-layer embedding table follows that tensor's pointer (`weights/loading.py`).
"""


class Violated(Exception):
    """Raised by a check whose assumption does not hold."""


def expect(condition: object, otherwise: str) -> None:
    """Raise Violated with the message ``otherwise`` unless ``condition`` is true."""
    if not condition:
        raise Violated(otherwise)


def lost_features(failed: Iterable[Assumption]) -> frozenset[Feature]:
    """Return the features that need one of the ``failed`` assumptions."""
    return frozenset(feature for assumption in failed for feature in assumption.features)
