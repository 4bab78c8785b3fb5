"""Runs a model's multimodal projector with llama.cpp's ``mtmd``, turning pixels into input embeddings.

``mtmd`` splits an image into tiles and surrounds them with the model's special tokens. It needs a text model, from
which it reads the embedding width, the RoPE type and the special token ids. No node is guaranteed to hold the whole
model, so it is given a placeholder without weights.

Each image token has its own position in the KV cache, so images are truncated and replicated like text. The module
raises ModelRefused if the llama.cpp build or the projector is unusable, and CallerError for an unsupported image.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import gguf
import numpy as np

from meshd.errors import CallerError, EngineFailed, ModelRefused
from meshd.inference.images import MAX_IMAGE_BYTES, MAX_TILE_ROWS, PictureLayout, PictureSpan, rotary_positions
from meshd.inference.llama_engine.bindings import import_bound, lib
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import require_feature
from meshd.inference.llama_engine.library import load_model, start
from meshd.inference.llama_engine.library_log import LOG_CALLBACK, last_error
from meshd.inference.text.messages import Pixels, Projected
from meshd.inference.text.worker.encoder import Encoder
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.gguf.image_input import image_embedding_scale, uses_mrope, why_no_images
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.writer import Part, write_gguf
from meshd.system.scratch import scratch_file

# An image of dynamic resolution becomes at most this many tokens. llama.cpp's limit for Qwen is 4,096 tokens, which
# take minutes on a CPU.
_MAX_IMAGE_TOKENS: Final = 1024
_BYTE_TOKENS: Final = 256  # The placeholder vocabulary starts with one token per byte value.
# llama.cpp's multimodal library (mtmd) uses this type code for an input chunk that holds text.
_TEXT_CHUNK: Final = 0


class Projector:
    """Turns images into input embeddings on the CPU, with the multimodal projector of the model in ``folder``."""

    def __init__(self, folder: Path, threads: int) -> None:
        self._mtmd = mtmd = import_mtmd()
        metadata, about = read_facts(folder).values, open_gguf(folder / PROJECTOR.file).metadata
        kind = about.get("clip.vision.projector_type") or about.get("clip.projector_type")
        if fault := why_no_images(metadata, kind):
            raise ModelRefused(fault)
        self._width = read_manifest(folder).spec.hidden_size
        self._scale, self._grid = np.float32(image_embedding_scale(metadata)), uses_mrope(metadata)
        self._tokenizer = Encoder(folder)
        marks = {text.encode(): token for text, token in self._tokenizer.marks().items() if len(text) > 1}
        # mtmd looks up a double newline as if it were a special token.
        if len(paragraph := self._tokenizer.inner_ids("\n\n")) == 1:
            marks[b"\n\n"] = paragraph[0]
        self._marks = list(marks.values())
        options = mtmd.mtmd_context_params_default()
        options.use_gpu = options.print_timings = options.warmup = False
        options.n_threads = threads
        if self._grid:
            options.image_max_tokens = _MAX_IMAGE_TOKENS
        stand_in = _placeholder_model(self._width, list(marks), grid=self._grid)
        self._handle = mtmd.mtmd_init_from_file(bytes(folder / PROJECTOR.file), stand_in, options)
        if not self._handle or not mtmd.mtmd_support_vision(self._handle):
            raise ModelRefused(f"llama.cpp does not load the model's projector ({kind}): {last_error()}")

    def project(self, pixels: Pixels, *, rows: bool) -> Projected:
        """Return an image's token layout, which is cheap to compute, and also its embeddings if ``rows`` is true."""
        mtmd = self._mtmd
        data = ctypes.cast(ctypes.c_char_p(pixels.rgb), ctypes.POINTER(ctypes.c_uint8))
        bitmap, chunks = mtmd.mtmd_bitmap_init(pixels.width, pixels.height, data), mtmd.mtmd_input_chunks_init()
        try:
            marker = mtmd.mtmd_default_marker()
            text, bitmaps = mtmd.mtmd_input_text(marker, len(marker), False, True), (ctypes.c_void_p * 1)(bitmap)
            if mtmd.mtmd_tokenize(self._handle, chunks, ctypes.byref(text), bitmaps, 1):
                raise CallerError(f"the model takes no image of {pixels.width} x {pixels.height}: {last_error()}")
            parts = [mtmd.mtmd_input_chunks_get(chunks, at) for at in range(mtmd.mtmd_input_chunks_size(chunks))]
            layout = self._layout(parts)
            tiles = (part for part in parts if rows and mtmd.mtmd_input_chunk_get_type(part) != _TEXT_CHUNK)
            return Projected(layout, b"".join(map(self._rows, tiles)))
        finally:
            mtmd.mtmd_input_chunks_free(chunks)
            mtmd.mtmd_bitmap_free(bitmap)

    def _layout(self, chunks: Sequence[int]) -> PictureLayout:
        mtmd, ids, tiles = self._mtmd, list[int](), list[PictureSpan]()
        for chunk in chunks:
            if mtmd.mtmd_input_chunk_get_type(chunk) == _TEXT_CHUNK:
                count = ctypes.c_size_t()
                tokens = mtmd.mtmd_input_chunk_get_tokens_text(chunk, ctypes.byref(count))
                ids += self._own_ids(tokens[: count.value])
            else:
                tiles.append(self._span(chunk, len(ids)))
                ids += [0] * tiles[-1].rows
        layout = PictureLayout(tuple(ids), tuple(tiles))
        if 4 * self._width * layout.rows > MAX_IMAGE_BYTES:
            raise CallerError(f"the image takes {layout.rows} rows of this model, which is too many: make it smaller")
        return layout

    def _span(self, chunk: int, start: int) -> PictureSpan:
        mtmd = self._mtmd
        rows, tokens = mtmd.mtmd_input_chunk_get_n_tokens(chunk), mtmd.mtmd_input_chunk_get_tokens_image(chunk)
        if rows > MAX_TILE_ROWS:
            raise CallerError(f"the image takes {rows} rows at once, and at most {MAX_TILE_ROWS} can: make it smaller")
        columns = mtmd.mtmd_image_tokens_get_nx(tokens) if self._grid else 0
        # mtmd's RoPE positions for the image and for the next token must match those that the stages will use.
        places = (mtmd.mtmd_image_tokens_get_decoder_pos(tokens, 0, row) for row in range(rows))
        theirs = [*((each.t, each.y, each.x) for each in places), (mtmd.mtmd_input_chunk_get_n_pos(chunk),) * 3]
        if theirs != list(rotary_positions((PictureSpan(0, rows, columns),), 0, rows + 1)):
            raise ModelRefused("this model's projector gives its rows positions that meshd does not know")
        return PictureSpan(start, rows, columns, bool(mtmd.mtmd_decode_use_non_causal(self._handle, chunk)))

    def _own_ids(self, tokens: Sequence[int]) -> Iterator[int]:
        """Translate token ids of the placeholder vocabulary, which has only bytes and special tokens, into the model's ids."""
        if min(tokens, default=0) < 0:
            raise ModelRefused(
                "the model's vocabulary lacks a special token that its projector needs: they do not belong together"
            )
        for is_text, run in groupby(tokens, lambda token: token < _BYTE_TOKENS):
            if is_text:
                yield from self._tokenizer.inner_ids(bytes(run).decode())
            else:
                yield from (self._marks[token - _BYTE_TOKENS] for token in run)

    def _rows(self, chunk: int) -> bytes:
        if self._mtmd.mtmd_encode_chunk(self._handle, chunk):
            raise EngineFailed(f"llama.cpp did not encode the image: {last_error()}")
        size = self._mtmd.mtmd_input_chunk_get_n_tokens(chunk) * self._width
        rows = np.ctypeslib.as_array(self._mtmd.mtmd_get_output_embd(self._handle), (size,)) * self._scale
        if not np.isfinite(rows).all():
            raise EngineFailed("the model's projector gave rows that are not finite")
        return bytes(rows.tobytes())


def import_mtmd() -> Any:
    """Import the bindings of ``libmtmd``, which is a separate shared library."""
    start()
    try:
        mtmd = import_bound("llama_cpp.mtmd_cpp", "MTMD_CPP_LIB")
    except (OSError, RuntimeError, AttributeError):
        raise ModelRefused(
            "this llama.cpp was built without libmtmd, which reads images: run `meshd install`"
        ) from None
    require_feature(Feature.IMAGES)
    mtmd.mtmd_log_set(LOG_CALLBACK, None)
    return mtmd


def _placeholder_model(width: int, marks: Sequence[bytes], *, grid: bool) -> int:
    """Load a placeholder model with one empty layer. It uses RWKV's longest-match tokenizer, which needs no merges."""
    name, pieces = "qwen2vl" if grid else "llama", [*(bytes([byte]) for byte in range(_BYTE_TOKENS)), *marks]
    counts = {"block_count": 1, "context_length": 1, "embedding_length": width, "feed_forward_length": 1}
    metadata: dict[str, tuple[str, Any]] = {
        "general.architecture": ("STRING", name),
        **{f"{name}.{key}": ("UINT32", count) for key, count in {**counts, "attention.head_count": 1}.items()},
        f"{name}.attention.layer_norm_rms_epsilon": ("FLOAT32", 1e-5),
        f"{name}.rope.dimension_sections": ("INT32", [1, 1, 1, 0]),
        "tokenizer.ggml.model": ("STRING", "rwkv"),
        "tokenizer.ggml.tokens": ("STRING", ["".join(f"\\x{byte:02x}" for byte in piece) for piece in pieces]),
    }
    shapes = {
        "token_embd": (len(pieces), width),
        **dict.fromkeys(("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"), (width,)),
        **{f"blk.0.attn_{role}": (width, width) for role in ("q", "k", "v", "output")},
        **dict.fromkeys(("blk.0.ffn_gate", "blk.0.ffn_up"), (1, width)),
        "blk.0.ffn_down": (width, 1),
    }
    parts = [Part(f"{tensor}.weight", gguf.GGMLQuantizationType.F16, shape, None) for tensor, shape in shapes.items()]
    options, devices = lib.llama_model_default_params(), (ctypes.c_void_p * 1)()
    options.devices, options.no_alloc, options.load_mode = ctypes.addressof(devices), True, 0
    with scratch_file("stand-in.gguf") as path:
        write_gguf(path, metadata, parts, lambda _part: None)
        return load_model(path, options)
