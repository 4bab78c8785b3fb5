"""Tiny projectors with random weights, pictures for them, and what llama.cpp itself makes of both."""

import base64
import ctypes
import io
import os
import struct
import zlib

import gguf
import numpy as np
from PIL import Image

from tests.models.tiny_gguf import HIDDEN, TOKENS

WIDTH, PATCH, SIDE = 32, 4, 80
KINDS = {"llama": "janus_pro", "gemma3": "gemma3", "qwen35": "qwen2vl_merger"}
"""A projector for each way to attend to a picture: like text, all rows to each other, and on a grid."""


def tiny_projector(path, kind="gemma3", *, width=HIDDEN, seed=1, more=None):
    side = SIDE // 2 if kind == "janus_pro" else SIDE  # 100 rows either way: more than a block
    writer = gguf.GGUFWriter(path, "clip")
    writer.add_string("clip.projector_type", kind)
    writer.add_bool("clip.has_vision_encoder", True)
    counts = {"projection_dim": width, "image_size": side, "patch_size": PATCH, "embedding_length": WIDTH}
    counts |= {"feed_forward_length": 2 * WIDTH, "block_count": 1, "attention.head_count": 2}
    for key, count in (counts | {"projector.scale_factor": 2}).items():
        writer.add_uint32(f"clip.vision.{key}", count)
    writer.add_float32("clip.vision.attention.layer_norm_epsilon", 1e-6)
    for key in ("image_mean", "image_std"):
        writer.add_array(f"clip.vision.{key}", [0.5] * 3)
    linears = dict.fromkeys((f"v.blk.0.attn_{role}" for role in ("q", "k", "v", "out")), (WIDTH, WIDTH))
    linears |= {"v.blk.0.ffn_up": (2 * WIDTH, WIDTH), "v.blk.0.ffn_down": (WIDTH, 2 * WIDTH)}
    linears |= dict.fromkeys(("v.blk.0.ln1", "v.blk.0.ln2"), (WIDTH,))
    shapes = {"v.patch_embd.weight": (WIDTH, 3, PATCH, PATCH), **(more or {})}
    if kind == "qwen2vl_merger":
        shapes["v.patch_embd.weight.1"] = shapes["v.patch_embd.weight"]
        linears |= {"mm.0": (WIDTH, 4 * WIDTH), "mm.2": (width, WIDTH)}
    else:
        shapes["v.position_embd.weight"] = ((side // PATCH) ** 2, WIDTH)
    if kind == "janus_pro":
        linears |= {"mm.0": (WIDTH, WIDTH), "mm.1": (width, WIDTH)}
    elif kind == "gemma3":
        shapes |= {"mm.input_projection.weight": (WIDTH, width), "mm.soft_emb_norm.weight": (WIDTH,)}
    elif kind == "idefics3":
        shapes["mm.model.fc.weight"] = (width, 4 * WIDTH)
    for name, shape in linears.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    source = np.random.default_rng(seed)
    for name, shape in shapes.items():
        scale = 0.1 if name.endswith("bias") else 1 if len(shape) == 1 else 0.25
        writer.add_tensor(name, source.standard_normal(shape, dtype=np.float32) * np.float32(scale))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def noise(seed=1, size=(96, 64)):
    """Coarse and with a tint of its own, so that neither scaling nor attention averages it away."""
    small = np.random.default_rng(seed).integers(0, 128, (size[1] // 8, size[0] // 8, 3), np.uint8)
    small[..., seed % 3] += 128
    return Image.fromarray(small).resize(size, Image.Resampling.NEAREST)


def saved(image, kind="PNG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def bomb():
    """A PNG whose header promises ten billion pixels."""
    png = saved(noise())
    header = b"IHDR" + struct.pack(">II", 100_000, 100_000) + png[24:29]
    return png[:12] + header + struct.pack(">I", zlib.crc32(header)) + png[33:]


def part(data):
    """A picture in a chat completion."""
    return {"type": "image_url", "image_url": {"url": "data:image/png;base64," + base64.b64encode(data).decode()}}


def library_answer(model_file, projector_file, text, images, count):
    """The greedy tokens and their logits that llama.cpp's own helpers give. ``text`` has ``<__media__>`` for each image."""
    from meshd.inference.llama_engine.bindings import lib
    from meshd.inference.llama_engine.projector import import_mtmd

    mtmd = import_mtmd()
    model_options, options = lib.llama_model_default_params(), lib.llama_context_default_params()
    model_options.n_gpu_layers, model_options.use_extra_bufts = 0, False
    model = lib.llama_model_load_from_file(os.fsencode(model_file), model_options)
    options.n_ctx, options.flash_attn_type, options.swa_full = 1024, 1, True
    options.n_threads = options.n_threads_batch = 1
    context, eye_options = lib.llama_init_from_model(model, options), mtmd.mtmd_context_params_default()
    eye_options.n_threads, eye_options.use_gpu, eye_options.warmup = 1, False, False
    eyes, chunks = (
        mtmd.mtmd_init_from_file(os.fsencode(projector_file), model, eye_options),
        mtmd.mtmd_input_chunks_init(),
    )
    pixels = [(ctypes.c_uint8 * (3 * each.width * each.height)).from_buffer_copy(each.tobytes()) for each in images]
    bitmaps = [mtmd.mtmd_bitmap_init(*each.size, data) for each, data in zip(images, pixels, strict=True)]
    given = mtmd.mtmd_input_text(text.encode(), len(text.encode()), False, True)
    assert not mtmd.mtmd_tokenize(eyes, chunks, given, (ctypes.c_void_p * len(images))(*bitmaps), len(images))
    position, tokens, logits = ctypes.c_int32(), [], []
    assert not mtmd.mtmd_helper_eval_chunks(eyes, context, chunks, 0, 0, 512, True, ctypes.byref(position))
    for _ in range(count):
        logits.append(np.ctypeslib.as_array(lib.llama_get_logits_ith(context, -1), (len(TOKENS),)).copy())
        tokens.append(int(logits[-1].argmax()))
        assert not lib.llama_decode(context, lib.llama_batch_get_one((ctypes.c_int32 * 1)(tokens[-1]), 1))
    mtmd.mtmd_free(eyes)
    lib.llama_free(context)
    lib.llama_model_free(model)
    return tokens, np.array(logits)
