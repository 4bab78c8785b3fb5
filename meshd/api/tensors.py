"""``POST /embed``, ``/forward`` and ``/lm-head``, which let external tools run this node's layers statelessly.

Each route takes one tensor and returns one tensor. This module implements the safetensors body format and validates the
input against the loaded layers. The inference engine does the computation.
"""

from __future__ import annotations

import json
import struct
from array import array
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, Final, TypeGuard

import trio

from meshd.api.http.message import Request, Response
from meshd.errors import BadTensor, CallerError, RangeNotHeld
from meshd.inference.engine import Embedding, Engine, max_logit_rows
from meshd.models.dtypes import wire_dtype
from meshd.vocabulary import LayerRange

# --- the tensor format ------------------------------------------------------------------------------------------------
# Bodies use the safetensors format: a length, a JSON header and raw bytes. The code avoids numpy, which the daemon
# never loads.
#
# Sizes from the network are checked against limits and each other before any slicing, and only `BadTensor` is raised.
# Element types use safetensors' names.

HEADER_CAP_BYTES: Final = 64 * 1024
TENSORS_CAP: Final = 8
DIMENSIONS_CAP: Final = 4

ITEM_BYTES: Final[Mapping[str, int]] = {"BF16": 2, "F16": 2, "F32": 4, "I32": 4, "I64": 8, "U8": 1}

# This maps meshd's dtype names to the safetensors element type of the hidden states.
_RESIDUAL: Final[Mapping[str, str]] = {
    **dict.fromkeys(("bf16", "bfloat16"), "BF16"),
    **dict.fromkeys(("fp16", "float16", "f16"), "F16"),
    **dict.fromkeys(("fp32", "float32", "f32"), "F32"),
    "hash": "U8",
}

# This maps each float type to its `array` type code and exponent bit mask, which are used to detect NaN and infinity.
_EXPONENT: Final = {"BF16": ("H", 0x7F80), "F16": ("H", 0x7C00), "F32": ("I", 0x7F800000)}
CHUNK_BYTES: Final = 256 * 1024
"""Tensors are converted and checked in chunks of this size, so that the event loop can run in between."""


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor in a request or a response. ``data`` is row-major, little-endian."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes


def residual_dtype(dtype: str) -> str:
    """Return the element type of the hidden states of a model whose weights are ``dtype``."""
    return _RESIDUAL.get(wire_dtype(dtype), "BF16")


def encode(tensors: Mapping[str, Tensor]) -> bytes:
    """Serialise tensors in the safetensors format."""
    header: dict[str, Any] = {}
    offset = 0
    for name, tensor in tensors.items():
        end = offset + len(tensor.data)
        header[name] = {"dtype": tensor.dtype, "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)  # Safetensors data should be aligned to 8 bytes.
    return b"".join([struct.pack("<Q", len(text)), text, *(tensor.data for tensor in tensors.values())])


def decode_untrusted(body: bytes) -> dict[str, Tensor]:
    """Parse a safetensors request body. Raises BadTensor."""
    if len(body) < 8:
        raise BadTensor("the body is not safetensors: it has no header length")
    (length,) = struct.unpack_from("<Q", body)
    if length > min(HEADER_CAP_BYTES, len(body) - 8):
        raise BadTensor(f"the body is not safetensors: a header of {length} bytes is more than it has or may have")
    try:
        header = json.loads(body[8 : 8 + length])
    except (ValueError, RecursionError):
        raise BadTensor("the body is not safetensors: its header is not JSON") from None
    if not isinstance(header, dict):
        raise BadTensor("the body is not safetensors: its header is not an object")
    header.pop("__metadata__", None)
    if len(header) > TENSORS_CAP:
        raise BadTensor(f"{len(header)} tensors in the body, at most {TENSORS_CAP} are allowed")
    data = memoryview(body)[8 + length :]
    tensors = {name: _tensor_untrusted(name[:40], entry, data) for name, entry in header.items()}
    if sum(len(tensor.data) for tensor in tensors.values()) != len(data):
        raise BadTensor("the body has bytes that belong to no tensor, or to two")
    return tensors


def _tensor_untrusted(name: str, entry: object, data: memoryview) -> Tensor:
    if not isinstance(entry, dict):
        raise BadTensor(f"tensor {name!r} is not described by an object")
    dtype, shape, offsets = entry.get("dtype"), entry.get("shape"), entry.get("data_offsets")
    if not isinstance(dtype, str) or dtype not in ITEM_BYTES:
        raise BadTensor(f"tensor {name!r} has a dtype that is none of {', '.join(ITEM_BYTES)}")
    if not _naturals(shape) or not _naturals(offsets) or len(shape) > DIMENSIONS_CAP or len(offsets) != 2:
        raise BadTensor(f"tensor {name!r} has no proper shape and data_offsets")
    start, end = offsets
    if not start <= end <= len(data) or end - start != prod(shape) * ITEM_BYTES[dtype]:
        raise BadTensor(
            f"tensor {name!r}: shape {shape} of {dtype} does not fill bytes {start} to {end} of {len(data)}"
        )
    return Tensor(dtype, tuple(shape), bytes(data[start:end]))


def _naturals(value: object) -> TypeGuard[list[int]]:
    return isinstance(value, list) and all(type(item) is int and 0 <= item < 1 << 40 for item in value)


def check_finite(data: bytes, dtype: str) -> None:
    """Raise BadTensor if a float among ``data`` (a whole number of elements) is infinite or not a number."""
    if dtype not in _EXPONENT:
        return
    code, mask = _EXPONENT[dtype]
    if any(word & mask == mask for word in array(code, data)):
        raise BadTensor("hidden has values that are not finite")


def from_f32(data: bytes, dtype: str) -> bytes:
    """Return float32 elements as ``dtype``, rounded to nearest, ties to even. Raises BadTensor for values out of range."""
    if dtype == "F32":
        return data
    if dtype == "BF16":
        # The input is usually widened bf16, whose low 16 bits are zero, so no rounding is needed.
        if not any(data[0::4]) and not any(data[1::4]):
            out = bytearray(len(data) // 2)
            out[0::2], out[1::2] = data[2::4], data[3::4]
            return bytes(out)
        words = array("I", data)
        rounded = array("H", (min((word + 0x7FFF + (word >> 16 & 1)) >> 16, 0xFFFF) for word in words))
        check_finite(rounded.tobytes(), "BF16")
        return rounded.tobytes()
    count = len(data) // 4
    try:
        return struct.pack(f"<{count}e", *struct.unpack(f"<{count}f", data))
    except (OverflowError, struct.error):
        raise BadTensor("hidden has values beyond the reach of float16") from None


# --- endpoints --------------------------------------------------------------------------------------------------------

# This is the size limit of a tensor request's body.
BODY_BYTES = 64 << 20

_BINARY = (("Content-Type", "application/octet-stream"),)


@dataclass(frozen=True, slots=True)
class _Rows:
    """A validated input tensor of ``n`` rows. ``lead`` holds its leading dimensions, which the output reuses."""

    data: bytes
    n: int
    lead: tuple[int, ...]


async def embed(engine: Engine | None, request: Request) -> Response:
    """Handle ``POST /embed``, which converts token ids to the hidden states that layer 0 receives."""
    held = _held(engine)
    _need(held, LayerRange(0, 1))
    rows = _ids(_only(request.body, "tokens"), held)
    hidden = await _embedding(held).embed(rows.data, rows.n)
    return _hidden(held, rows, hidden)


async def forward(engine: Engine | None, request: Request) -> Response:
    """Handle ``POST /forward``, which runs the layers in ``X-Layer-Range``, or by default all of this node's layers."""
    held = _held(engine)
    layers = _layer_range(request.headers.get("x-layer-range"), held)
    tensors = decode_untrusted(request.body)
    if "hidden" in tensors:
        rows = await _residual(tensors["hidden"], held)
        call = _embedding(held).forward_embedded if layers.start == 0 else held.forward
    else:
        if layers.start:
            raise BadTensor(f"layers {layers} need a tensor named hidden", param="hidden")
        rows = _ids(_named(tensors, "tokens"), held)
        call = held.forward
    return _hidden(held, rows, await call(layers, rows.data, rows.n))


async def lm_head(engine: Engine | None, request: Request) -> Response:
    """Handle ``POST /lm-head``, which converts the last layer's hidden states to float32 logits."""
    held = _held(engine)
    spec = held.info.spec
    _need(held, LayerRange(spec.num_layers - 1, spec.num_layers))
    rows = await _residual(_only(request.body, "hidden"), held)
    most = max_logit_rows(spec.vocab_size)
    if rows.n > most:
        raise BadTensor(f"logits of {rows.n} rows are too large for one answer; send at most {most}", param="hidden")
    logits = await held.lm_head(rows.data, rows.n)
    shape = (*rows.lead, spec.vocab_size)
    return Response(200, encode({"logits": Tensor("F32", shape, logits)}), _BINARY)


def _held(engine: Engine | None) -> Engine:
    if engine is None:
        raise RangeNotHeld("this node holds no layers; GET /mesh/peers says who does")
    return engine


def _embedding(engine: Engine) -> Embedding:
    if not isinstance(engine, Embedding):
        raise RangeNotHeld("this node's engine does not give out the embedding alone", held=engine.info.layers)
    return engine


def _need(engine: Engine, layers: LayerRange) -> None:
    held = engine.info.layers
    if not held.covers(layers):
        raise RangeNotHeld(f"layers {layers} are not held here, {held} are", held=held, param="X-Layer-Range")


def _layer_range(text: str | None, engine: Engine) -> LayerRange:
    if text is None:
        return engine.info.layers
    try:
        layers = LayerRange.parse(text)
    except ValueError as error:
        raise CallerError(f"X-Layer-Range: {error}", param="X-Layer-Range") from None
    _need(engine, layers)
    return layers


def _only(body: bytes, name: str) -> Tensor:
    return _named(decode_untrusted(body), name)


def _named(tensors: dict[str, Tensor], name: str) -> Tensor:
    tensor = tensors.get(name)
    if tensor is None:
        found = ", ".join(sorted(key[:40] for key in tensors)) or "none"
        raise BadTensor(f"a tensor named {name} is required; found {found}", param=name)
    return tensor


def _counted(lead: tuple[int, ...], engine: Engine, param: str) -> int:
    """Return the number of positions in the shape ``[n]`` or ``[1, n]``, which must fit the context."""
    context = engine.info.spec.context
    if len(lead) not in (1, 2) or (len(lead) == 2 and lead[0] != 1) or not 0 < prod(lead) <= context:
        raise BadTensor(f"{param} must hold one sequence of 1 to {context} positions, not {list(lead)}", param=param)
    return prod(lead)


def _ids(tensor: Tensor, engine: Engine) -> _Rows:
    n = _counted(tensor.shape, engine, "tokens")
    if tensor.dtype not in ("I64", "I32"):
        raise BadTensor(f"tokens must be I64, not {tensor.dtype}", param="tokens")
    ids = struct.unpack(f"<{n}{'q' if tensor.dtype == 'I64' else 'i'}", tensor.data)
    vocab = engine.info.spec.vocab_size
    if not 0 <= min(ids) <= max(ids) < vocab:
        raise BadTensor(f"tokens has an id outside 0..{vocab - 1}", param="tokens")
    return _Rows(struct.pack(f"<{n}i", *ids), n, tensor.shape)


async def _residual(tensor: Tensor, engine: Engine) -> _Rows:
    """Validate a tensor of hidden states, and return its rows in the engine's dtype. Float32 is converted."""
    width = engine.info.spec.hidden_size
    if not tensor.shape or tensor.shape[-1] != width:
        raise BadTensor(f"hidden must have rows of {width} values, not shape {list(tensor.shape)}", param="hidden")
    lead = tensor.shape[:-1]
    n = _counted(lead, engine, "hidden")
    wanted = residual_dtype(engine.info.dtype)
    # The synthetic test model uses hashes (U8 bytes) as its hidden states, so it does not accept float32 input.
    taken = list(dict.fromkeys((wanted, "F32"))) if wanted != "U8" else [wanted]
    if tensor.dtype not in taken:
        raise BadTensor(f"hidden must be {' or '.join(taken)}, not {tensor.dtype}", param="hidden")
    await _in_chunks(tensor.data, lambda part: _finite(part, tensor.dtype))
    if tensor.dtype == wanted:
        return _Rows(tensor.data, n, lead)
    return _Rows(await _in_chunks(tensor.data, lambda part: from_f32(part, wanted)), n, lead)


def _finite(part: bytes, dtype: str) -> bytes:
    check_finite(part, dtype)
    return part


async def _in_chunks(data: bytes, convert: Callable[[bytes], bytes]) -> bytes:
    """Apply ``convert`` to the data chunk by chunk, so that the event loop is not blocked."""
    parts = []
    for at in range(0, len(data), CHUNK_BYTES):
        parts.append(convert(data[at : at + CHUNK_BYTES]))
        await trio.lowlevel.checkpoint()
    return b"".join(parts)


def _hidden(engine: Engine, rows: _Rows, hidden: bytes) -> Response:
    width = engine.info.spec.hidden_size
    dtype = residual_dtype(engine.info.dtype)
    if len(hidden) != rows.n * width * ITEM_BYTES[dtype]:
        dtype = next((name for name in ("F32", "BF16") if len(hidden) == rows.n * width * ITEM_BYTES[name]), dtype)
    return Response(200, encode({"hidden": Tensor(dtype, (*rows.lead, width), hidden)}), _BINARY)
