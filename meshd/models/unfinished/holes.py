"""Distinguishes the zero-filled holes of an incomplete download from legitimate zeros in weights.

Legitimate zeros follow the model's structure: a bias, vocabulary or norm padding, a pruned expert, or the output of an
added layer. Holes ignore that structure, so a run of zeros is treated as a hole in two cases:

* It is misaligned (*torn*): it begins or ends in the middle of a row, and the surrounding rows have no such zeros.
* It covers something essential: the token embeddings, the output head, or both a norm and a non-output matrix in one
  layer.

This module is pure, and light enough for the daemon.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import prod
from typing import Final, Protocol

# The zero-filled gap (hole) that an incomplete download leaves is assumed to be at least this large, which is one disk
# page. Torrent blocks are 16 kB.
HOLE_BYTES: Final = 4096
# A run of this many zeros at a tensor's edge may be part of a longer zero-filled gap that continues in the adjacent
# tensor.
_STUB_BYTES: Final = 64
# A quick check for zeros samples one byte in this many. The step is odd, because every other byte of an upcast value
# may be zero.
_PROBE_STEP: Final = 509
# This is added to the row size to decide how much data around a run of zeros is examined.
_MIN_CONTEXT_BYTES: Final = 256
_BLOCK_WEIGHTS: Final = 32  # Quantisation blocks and hidden sizes are multiples of this.
# Up to this many zero weights, in whole blocks, may lie at the edge of a quantised row without counting as missing
# data.
_MAX_BLOCK_WEIGHTS: Final = 256
# A norm's trailing zeros count as padding only if its width is a multiple of this.
_PADDED_TO: Final = 128
# The zeros at the end of a norm's weights count as padding only if there are fewer than this many.
_MAX_PADDING: Final = 512
# A misaligned run of zeros counts as missing data only if it is this many times longer than any run in the surrounding
# rows.
_MARGIN: Final = 4

ALLOW_ZEROS_HINT: Final = "If those zeros are real, pull it with --allow-zeros"

_NOT_ZERO: Final = re.compile(rb"[^\0]")
# This matches the tensors that are never all zeros in a valid model.
_ESSENTIAL_TENSOR: Final = re.compile(r"(token_embd|output|output_norm|lm_head|(.+\.)?embed_tokens|(.+\.)?wte)\.weight")
# These match the names of norm weights, MoE expert tensors and a layer's output projections.
_NORM: Final = re.compile(r".*(norm|ln_[12f])\.weight")
_EXPERT: Final = re.compile(r"experts?\.|_exps|_shexp")
_OUTPUT: Final = re.compile(r"\.(o_proj|out_proj|down_proj|c_proj|wo|w2|attn_output|ffn_down|ssm_out)\.")
# This matches the names of position embeddings. Zeros that fill only part of a row do not indicate missing data there,
# because half a row can legitimately be sin(0).
_POSITIONS: Final = re.compile(r"pos(itions?)?[_.]")
# This matches a tensor name's prefix up to and including the layer number.
_LAYER: Final = re.compile(r".*?\.[0-9]+\.")


class NamedTensor(Protocol):
    """A tensor of a GGUF or of a checkpoint."""

    @property
    def name(self) -> str: ...
    @property
    def shape(self) -> tuple[int, ...]: ...
    @property
    def size_bytes(self) -> int: ...


class HoleSearch:
    """Scans a model's tensors for the zero-filled gaps (holes) of an incomplete download.

    Callers pass in data that they are reading anyway. Different tensors may be scanned from different threads.
    ``found`` lists the tensors in which a gap was detected.
    """

    def __init__(self) -> None:
        self.found: list[str] = []
        self._blank_bytes: dict[str, int] = {}  # This counts the leading zero bytes of each tensor.
        self._layers_with_blank_norm: set[str] = set()
        self._layers_with_blank_matrix: set[str] = set()

    def see(self, tensor: NamedTensor, at: int, piece: bytes | memoryview) -> None:
        """Scan the next chunk of a tensor, which starts at byte offset ``at``."""
        if not _may_have_zeros(piece):
            return
        data = bytes(piece)
        if data != bytes(len(data)):
            is_hole = _is_torn(tensor, at, data)
        elif at == 0 or self._blank_bytes.get(tensor.name) == at:
            self._blank_bytes[tensor.name] = at + len(data)
            is_hole = at + len(data) == tensor.size_bytes and self._is_invalid_zero_tensor(tensor)
        else:
            is_hole = False
        if is_hole:
            self.found.append(tensor.name)

    def _is_invalid_zero_tensor(self, tensor: NamedTensor) -> bool:
        """Record an all-zero tensor, and return whether that is impossible in a valid model."""
        layer = _LAYER.match(tensor.name)
        if layer is None:
            return _ESSENTIAL_TENSOR.fullmatch(tensor.name) is not None
        if _NORM.fullmatch(tensor.name):
            self._layers_with_blank_norm.add(layer[0])
        elif len(tensor.shape) > 1 and not (_EXPERT.search(tensor.name) or _OUTPUT.search(tensor.name)):
            self._layers_with_blank_matrix.add(layer[0])
        return layer[0] in self._layers_with_blank_norm & self._layers_with_blank_matrix


def unfinished(file: str, place: str) -> str:
    """Return the error message for a file with a zero-filled hole in ``place``."""
    return f"{file} is unfinished: part of {place} is still zeros. Let its download end, or get it again"


def unfinished_tensor(file: str, tensor: str) -> str:
    """Return the error message for a tensor that seems incompletely downloaded, with a hint on overriding the check."""
    return f"{unfinished(file, f'tensor {tensor!r}')}. {ALLOW_ZEROS_HINT}"


def _may_have_zeros(piece: bytes | memoryview) -> bool:
    """Sample a few bytes to check whether a chunk could contain a long run of zeros. Real weights rarely pass."""
    ends = bytes(piece[:_STUB_BYTES]), bytes(piece[-_STUB_BYTES:])
    return not all(map(any, ends)) or bytes(HOLE_BYTES // _PROBE_STEP) in bytes(piece[::_PROBE_STEP])


def _is_torn(tensor: NamedTensor, at: int, data: bytes) -> bool:
    """Return whether ``data``, which is not all zeros, has a run of zeros that is not aligned to the tensor's rows."""
    is_last = at + len(data) == tensor.size_bytes
    if len(tensor.shape) < 2:  # Vectors are checked too, because many files end with a norm.
        ends_blank = is_last and data.endswith(bytes(_STUB_BYTES)) and _NORM.fullmatch(tensor.name) is not None
        return ends_blank and not _is_padding(tensor, len(data) - len(data.rstrip(b"\0")))
    if _POSITIONS.search(tensor.name):
        return False
    row_bytes = tensor.size_bytes // prod(tensor.shape[:-1])
    context_bytes = 2 * (row_bytes + _MIN_CONTEXT_BYTES)
    for start, end in _zero_runs(data, is_first=at == 0, is_last=is_last):
        into_row_before = -(at + start) % row_bytes if start else 0
        into_row_after = (at + end) % row_bytes if end < len(data) else 0
        tears = (min(into_row, end - start) for into_row in (into_row_before, into_row_after))
        tear_bytes = max((tear for tear in tears if not _is_few_blocks(tear, row_bytes, tensor.shape[-1])), default=0)
        context = data[max(start - context_bytes, 0) : start] + data[end : end + context_bytes]
        is_telling = len(context) >= context_bytes // 2 and tear_bytes >= 2 * _MARGIN
        if is_telling and bytes(tear_bytes // _MARGIN) not in context:
            return True
    return False


def _is_padding(norm: NamedTensor, zero_bytes: int) -> bool:
    """Return whether the trailing zeros of a norm look like padding to a round width."""
    width = prod(norm.shape)
    zeros = zero_bytes * width // norm.size_bytes
    return width % _PADDED_TO == 0 and zeros % _BLOCK_WEIGHTS == 0 and zeros < min(_MAX_PADDING, width // 2)


def _is_few_blocks(zero_bytes: int, row_bytes: int, columns: int) -> bool:
    """Return whether the zeros at the edge of a quantised row are a few whole blocks, which dead weights can produce."""
    is_quantised = row_bytes % columns != 0
    weights, rest = divmod(zero_bytes * columns, row_bytes)
    return is_quantised and not rest and weights % _BLOCK_WEIGHTS == 0 and weights <= _MAX_BLOCK_WEIGHTS


def _zero_runs(data: bytes, *, is_first: bool, is_last: bool) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each run of zeros that may be missing data from an unfinished download.

    Shorter runs count at a tensor's edges, because they may continue in the adjacent tensor.
    """
    if is_first and data.startswith(bytes(_STUB_BYTES)):
        yield 0, _end_of_zeros(data, 0)
    if is_last and data.endswith(bytes(_STUB_BYTES)):
        yield len(data.rstrip(b"\0")), len(data)
    end = 0
    while (start := data.find(bytes(HOLE_BYTES), end)) >= 0:
        end = _end_of_zeros(data, start)
        yield start, end


def _end_of_zeros(data: bytes, start: int) -> int:
    while data.startswith(bytes(HOLE_BYTES), start):
        start += HOLE_BYTES
    other = _NOT_ZERO.search(data, start)
    return other.start() if other else len(data)
