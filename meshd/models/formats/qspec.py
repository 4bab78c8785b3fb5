"""The qspec file: a model's reference hidden states at each layer boundary, for fixed (golden) prompts.

This module defines the layout of ``qspec.safetensors``. For each prompt ``K`` of n tokens, the file has::

    prompt.K.ids       I32 [n]
    prompt.K.argmax    I32 [n]                greedy token after each position
    prompt.K.margin    F32 [n]                gap between the top two logits there
    prompt.K.residual  F32 [L+1, n, hidden]   before layer 0, and after each layer

A GGUF model's file also has ``noise``, F32 [2, L], with the two rows of `inference.tolerance.Noise`. For some start
layers S it may have ``drift.S``, F32 [L-S], which is `Noise.later`. Versions that do not know these tensors ignore
them.

The metadata keys are format, digest (of the model in its stored dtype), tool and revision. A file without a revision is
*dated*: its prompts lack the BOS token, and the engine that recorded it was not checked against it. All versions read
both kinds.

The reader seeks to the requested rows and never loads the whole file (11 MB for SmolLM2-135M, 80 MB for an 8B model).
It needs neither numpy nor safetensors. A file may come from a peer, so its contents are validated against the model's
spec. Errors are raised as ModelRefused.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from meshd import __version__
from meshd.errors import ModelRefused
from meshd.models.dtypes import GGUF
from meshd.models.formats.checkpoint import (
    HEADER_CAP_BYTES,
    QSPEC_FILE,
    TensorInfo,
    encode_header,
    parse_header_untrusted,
    parse_json_untrusted,
)
from meshd.vocabulary import ModelSpec

# --- golden prompts ---------------------------------------------------------------------------------------------------
# The prompts are short token sequences derived from the vocabulary alone, so every device generates the same ones
# without a tokenizer. Ids come from the middle, because most vocabularies start with control tokens and end with added
# tokens and untrained padding. Special ids (EOS, BOS, added tokens) are skipped, except that each prompt starts with
# BOS. Without BOS, Gemma amplifies every rounding error.

# Reference outputs are recorded for this many fixed test prompts, unless the file would be too large.
PROMPTS: Final = 12
# Fewer prompts are recorded if the file of reference outputs would exceed this size, because earlier releases reject a
# larger file from a peer.
QSPEC_CAP_BYTES: Final = 256 << 20
# A model with this many bytes of weights counts as slow to record: computing its reference outputs takes over five
# seconds on a PC.
_SLOW_BYTES = 500 << 20
# Reference outputs are recorded for at least this many prompts, because one check of a node's outputs uses this many.
_MIN_PROMPTS: Final = 5
# This is added to the file's estimated size, for the header, token ids and noise values.
_OVERHEAD_BYTES: Final = 1 << 20
MIN_PROMPT_TOKENS: Final = 9
MAX_PROMPT_TOKENS: Final = 16
# The prompts' token ids are derived from this seed.
_SEED: Final = "meshd golden prompts 1"


def golden_prompts(vocab_size: int, avoid: Container[int], begin: int | None = None) -> tuple[tuple[int, ...], ...]:
    """Return the token ids of each reference (golden) prompt. The prompts have both odd and even lengths, to test both."""
    low, high = vocab_size // 64, max(vocab_size // 2, 1)
    usable = [token for token in range(low, high) if token not in avoid] or list(range(vocab_size))
    drawn = tuple(
        tuple(usable[_draw(prompt, place, len(usable))] for place in range(_length(prompt)))
        for prompt in range(PROMPTS)
    )
    return drawn if begin is None else tuple((begin, *ids[1:]) for ids in drawn)


def prompt_count(spec: ModelSpec) -> int:
    """Return how many golden prompts to record. Very large models get fewer, because every node stores the file."""
    counts = range(_MIN_PROMPTS, PROMPTS + 1)
    return max((count for count in counts if _size_bytes(spec, count) <= QSPEC_CAP_BYTES), default=_MIN_PROMPTS)


def is_slow_to_record(spec: ModelSpec) -> bool:
    """Return whether a model is so large that its first request should not wait for its reference outputs to be recorded."""
    return spec.dtype in GGUF and spec.weight_bytes(spec.whole) >= _SLOW_BYTES


def qspec_bytes(spec: ModelSpec) -> int:
    """Return an upper bound on the size of a model's file of reference outputs (qspec)."""
    return _size_bytes(spec, prompt_count(spec))


def largest_qspec_bytes(spec: ModelSpec) -> int:
    """Return the maximum size in bytes accepted for a file of reference outputs (qspec) from a peer.

    The limit allows for earlier versions, which always recorded all prompts.
    """
    return max(_size_bytes(spec, PROMPTS), QSPEC_CAP_BYTES)


def _size_bytes(spec: ModelSpec, prompts: int) -> int:
    tokens = sum(map(_length, range(prompts)))
    return tokens * (spec.num_layers + 1) * spec.hidden_size * _VALUE_BYTES + _OVERHEAD_BYTES


def _length(prompt: int) -> int:
    return MIN_PROMPT_TOKENS + prompt % (MAX_PROMPT_TOKENS - MIN_PROMPT_TOKENS + 1)


def _draw(prompt: int, place: int, below: int) -> int:
    drawn = hashlib.sha256(f"{_SEED} {prompt} {place}".encode()).digest()
    return int.from_bytes(drawn[:8], "big") % below


# --- the file ---------------------------------------------------------------------------------------------------------

# The format name and revision are stored in the metadata of each qspec file.
FORMAT: Final = "meshd qspec 1"
_REVISION: Final = "2"
# A file with more prompts than this is rejected.
PROMPTS_CAP: Final = 64
# Each stored value is a float32 of this size.
_VALUE_BYTES: Final = 4
TEMPORARY_QSPEC_FILE: Final = f".{QSPEC_FILE}.new"
# The subprocess that records the reference outputs exits with this status if the model itself is at fault.
REFUSED: Final = 1
DISK_FULL: Final = 73  # The recording process exits with this status if the disk is full (EX_CANTCREAT).


def notes_of(draft: Path) -> Path:
    """Return the path of the progress file that belongs to ``draft``, an unfinished file of reference outputs (qspec)."""
    return draft.with_name(f"{draft.name}.notes")


def noise_of(draft: Path, boundary: int) -> Path:
    """Return the path of the file that holds the quantisation noise measured for the layers before ``boundary``.

    The file is stored next to ``draft``, the unfinished file of reference outputs. It is needed to continue the
    recording with the later layers.
    """
    return draft.with_suffix(f".{boundary}")


def relabel(draft: Path, provisional: str, digest: str) -> None:
    """Replace the ``provisional`` digest in an unfinished qspec, which was begun before all weights were known."""
    with draft.open("r+b") as file:
        header = file.read(min(int.from_bytes(file.read(8), "little"), HEADER_CAP_BYTES))
        file.seek(8)
        file.write(header.replace(provisional.encode(), digest.encode()))


@dataclass(frozen=True, slots=True)
class RecordedPrompt:
    """A fixed test prompt and the model's reference predictions for it.

    ``argmax[p]`` is the greedy token after position p, and ``margin[p]`` is the gap between the top two logits there.
    """

    ids: tuple[int, ...]
    argmax: tuple[int, ...]
    margin: tuple[float, ...]


class QspecFile:
    """A reader for a model's file of reference outputs (qspec).

    The file is validated against ``spec``, which must describe the model in the dtype that the file was recorded for.
    """

    def __init__(self, path: Path, spec: ModelSpec) -> None:
        self.path = path
        self.spec = spec
        self.digest = spec.digest
        self._stamp = _stamp(path)
        self._hidden_size = spec.hidden_size
        self._boundaries = spec.num_layers + 1
        metadata, tensors = _read_header(path, spec.digest)
        self.dated = "revision" not in metadata
        self._places: list[TensorInfo] = []
        prompts: list[RecordedPrompt] = []
        try:
            with path.open("rb") as file:
                self.size_bytes = path.stat().st_size
                while (residual := tensors.get(f"prompt.{len(prompts)}.residual")) is not None:
                    number = len(prompts)
                    parts = [tensors[f"prompt.{number}.{what}"] for what in ("ids", "argmax", "margin")]
                    n = residual.shape[1] if len(residual.shape) == 3 else 0
                    _check_shapes(residual, parts, (self._boundaries, n, spec.hidden_size))
                    ids, argmax, margin = (_read(file, part.start, part.size_bytes) for part in parts)
                    prompts.append(_prompt(ids, argmax, margin, n, spec))
                    self._places.append(residual)
                self.noise = _noise(file, tensors["noise"], spec.num_layers) if "noise" in tensors else None
                self.later_drift = {
                    start: _distances(file, tensors[f"drift.{start}"], (spec.num_layers - start,))
                    for start in range(1, spec.num_layers)
                    if f"drift.{start}" in tensors
                }
        except (KeyError, OSError) as error:
            raise ModelRefused(f"{path} is damaged: {error!r}") from error
        if not 0 < len(prompts) <= PROMPTS_CAP:
            raise ModelRefused(f"{path} holds {len(prompts)} golden prompts")
        self.golden: tuple[RecordedPrompt, ...] = tuple(prompts)

    def is_replaced(self) -> bool:
        """Return whether the file was replaced or deleted since it was opened, for example by a node sharing the store."""
        return _stamp(self.path) != self._stamp

    def rows(self, prompt: int, boundary: int, start: int, end: int) -> bytes:
        """Return the fp32 hidden states that enter layer ``boundary`` at positions ``[start, end)``."""
        place, n = self._places[prompt], len(self.golden[prompt].ids)
        if not (0 <= boundary < self._boundaries and 0 <= start <= end <= n):
            raise ModelRefused(f"{self.path} has no rows {start}..{end} at boundary {boundary}")
        row_bytes = self._hidden_size * _VALUE_BYTES
        try:
            with self.path.open("rb") as file:
                rows = _read(file, place.start + (boundary * n + start) * row_bytes, (end - start) * row_bytes)
        except OSError as error:
            raise ModelRefused(f"{self.path} cannot be read: {error}") from error
        if self.is_replaced():
            raise ModelRefused(f"{self.path} has just been replaced")
        return rows


class QspecWriter:
    """Writes a file of reference outputs (qspec) one layer boundary at a time, in any order.

    The output depends only on the data, and an incomplete file for the same model is resumed. ``starts`` lists the
    layers from which accumulated quantisation noise will be recorded with `later_drift`.
    """

    def __init__(
        self, path: Path, spec: ModelSpec, prompts: Sequence[tuple[int, ...]], starts: Sequence[int] = ()
    ) -> None:
        self.path = path
        self.starts = starts
        self._row_bytes = spec.hidden_size * _VALUE_BYTES
        entries: list[tuple[str, str, tuple[int, ...], int]] = []
        for number, ids in enumerate(prompts):
            n = len(ids)
            shape = (spec.num_layers + 1, n, spec.hidden_size)
            entries += [(f"prompt.{number}.{what}", "I32", (n,), 4 * n) for what in ("ids", "argmax")]
            entries.append((f"prompt.{number}.margin", "F32", (n,), 4 * n))
            entries.append((f"prompt.{number}.residual", "F32", shape, shape[0] * n * self._row_bytes))
        if spec.dtype in GGUF:
            entries.append(("noise", "F32", (2, spec.num_layers), 2 * spec.num_layers * _VALUE_BYTES))
        for start in starts:
            count = spec.num_layers - start
            entries.append((f"drift.{start}", "F32", (count,), count * _VALUE_BYTES))
        metadata = {"format": FORMAT, "digest": spec.digest, "tool": f"meshd {__version__}", "revision": _REVISION}
        header = encode_header(entries, metadata)
        size = len(header) + sum(entry[3] for entry in entries)
        self._places = {tensor.name: tensor for tensor in parse_header_untrusted(header[8:], path.name, size)}
        self._lengths = [len(ids) for ids in prompts]
        if not _begins_with(path, header, size):
            with path.open("wb") as file:
                file.write(header)
                file.truncate(size)
        for number, ids in enumerate(prompts):
            self._put(f"prompt.{number}.ids", struct.pack(f"<{len(ids)}i", *ids))

    def residual(self, prompt: int, boundary: int, rows: bytes) -> None:
        """Write the hidden states of ``prompt`` that enter layer ``boundary``."""
        size = self._lengths[prompt] * self._row_bytes
        if len(rows) != size:
            raise ModelRefused(f"{len(rows)} bytes are not the rows of golden prompt {prompt}")
        self._put(f"prompt.{prompt}.residual", rows, boundary * size)

    def rows(self, prompt: int, boundary: int) -> bytes:
        """Read back the hidden states of ``prompt`` that enter layer ``boundary``."""
        size = self._lengths[prompt] * self._row_bytes
        with self.path.open("rb") as file:
            return _read(file, self._places[f"prompt.{prompt}.residual"].start + boundary * size, size)

    def ends(self, prompt: int, argmax: Sequence[int], margin: Sequence[float]) -> None:
        """Write the greedy token at each position of a prompt, and the gap between the top two logits there."""
        self._put(f"prompt.{prompt}.argmax", struct.pack(f"<{len(argmax)}i", *argmax))
        self._put(f"prompt.{prompt}.margin", struct.pack(f"<{len(margin)}f", *margin))

    def noise(self, own: Sequence[float], drift: Sequence[float]) -> None:
        """Write the quantisation noise that each GGUF layer adds (``own``), and its accumulation from layer 0 (``drift``)."""
        self._put("noise", struct.pack(f"<{len(own) + len(drift)}f", *own, *drift))

    def later_drift(self, start: int, drift: Sequence[float]) -> None:
        """Write each layer's accumulated quantisation noise for a stage that begins at layer ``start``."""
        self._put(f"drift.{start}", struct.pack(f"<{len(drift)}f", *drift))

    def _put(self, name: str, data: bytes, offset: int = 0) -> None:
        with self.path.open("r+b") as file:
            file.seek(self._places[name].start + offset)
            file.write(data)


def _begins_with(path: Path, header: bytes, size: int) -> bool:
    try:
        with path.open("rb") as file:
            return path.stat().st_size == size and file.read(len(header)) == header
    except FileNotFoundError:
        return False


def _stamp(path: Path) -> tuple[int, ...]:
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_size, status.st_mtime_ns


def _read_header(path: Path, digest: str) -> tuple[Mapping[str, object], dict[str, TensorInfo]]:
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            length = int.from_bytes(file.read(8), "little")
            if size < 8 or length > min(size - 8, HEADER_CAP_BYTES):
                raise ModelRefused(f"{path} is not a qspec, or is cut off ({size} bytes)")
            header = file.read(length)
    except OSError as error:
        raise ModelRefused(f"{path} cannot be read: {error}") from error
    metadata = parse_json_untrusted(header, path.name).get("__metadata__")
    if not isinstance(metadata, Mapping) or metadata.get("format") != FORMAT:
        raise ModelRefused(f"{path} is not a qspec of this version: 'meshd qspec MODEL' records it again")
    if metadata.get("digest") != digest:
        raise ModelRefused(f"{path} is the qspec of model {str(metadata.get('digest'))[:32]}, not of {digest}")
    return metadata, {tensor.name: tensor for tensor in parse_header_untrusted(header, path.name, size)}


def _check_shapes(residual: TensorInfo, parts: Sequence[TensorInfo], shape: tuple[int, int, int]) -> None:
    n = shape[1]
    right = residual.dtype == "F32" and residual.shape == shape and 4 <= n <= MAX_PROMPT_TOKENS
    for part, dtype in zip(parts, ("I32", "I32", "F32"), strict=True):
        right = right and part.dtype == dtype and part.shape == (n,)
    if not right:
        raise ModelRefused(f"{residual.file}: {residual.name!r} does not fit the model")


def _noise(file: BinaryIO, place: TensorInfo, layers: int) -> tuple[tuple[float, ...], tuple[float, ...]]:
    values = _distances(file, place, (2, layers))
    return values[:layers], values[layers:]


def _distances(file: BinaryIO, place: TensorInfo, shape: tuple[int, ...]) -> tuple[float, ...]:
    if (place.dtype, place.shape) != ("F32", shape):
        raise ModelRefused(f"{place.file}: {place.name!r} does not fit the model")
    values = struct.unpack(f"<{place.size_bytes // _VALUE_BYTES}f", _read(file, place.start, place.size_bytes))
    if not all(0.0 <= value < float("inf") for value in values):
        raise ModelRefused(f"{place.file}: {place.name!r} has a value that is not a distance")
    return values


def _prompt(ids: bytes, argmax: bytes, margin: bytes, n: int, spec: ModelSpec) -> RecordedPrompt:
    found = RecordedPrompt(
        struct.unpack(f"<{n}i", ids), struct.unpack(f"<{n}i", argmax), struct.unpack(f"<{n}f", margin)
    )
    if not all(0 <= token < spec.vocab_size for token in (*found.ids, *found.argmax)):
        raise ModelRefused("a golden prompt has ids outside of the model's vocabulary")
    return found


def _read(file: BinaryIO, start: int, size: int) -> bytes:
    file.seek(start)
    data = file.read(size)
    if len(data) != size:
        raise ModelRefused("a qspec is cut off")
    return data
