"""Tiny GGUF models with random weights, of each architecture that is kept as GGUF."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.gguf.keep import lay_out
from meshd.models.gguf.layer_copy import LayerCopy
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.survey import survey_gguf
from meshd.models.gguf.tensor_types import BLOCKS, TYPES

HIDDEN, HEADS, KV_HEADS, WIDTH, FEED = 128, 4, 2, 32, 256
LOGITS = 0.1  # makes them as far apart as a trained model's
CONTROL = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
# Bytes as byte-level BPE writes them: printable ones are themselves, the others follow from 256 on.
_PRINTABLE = [*range(33, 127), *range(161, 173), *range(174, 256)]
BYTES = [chr(b) for b in _PRINTABLE] + [chr(256 + i) for i in range(256 - len(_PRINTABLE))]
TOKENS = [*CONTROL, *BYTES, "Ġt", "he"]
QUANTISATION_SCHEMES = {"Q4_K_M": 15, "Q2_0": 41}  # llama.cpp's numbers
EXPERTS = 4
EXPERTS_IN = ("qwen3moe", "gpt-oss", "glm4moe", "qwen35moe", "qwen3next", "step35")
RECURRENT_IN = ("qwen35", "qwen35moe", "qwen3next")
DENSE_LAYERS = 2  # of glm4moe and step35
HEAD_NORMS_IN = ("qwen3", "qwen3moe", "gemma3", "gemma3n", "gemma4", "exaone4", *RECURRENT_IN)
_GPT2 = {"attn_norm": (HIDDEN,), "attn_qkv": (3 * HIDDEN, HIDDEN), "attn_output": (HIDDEN, HIDDEN)}
_GPT2 |= {"ffn_norm": (HIDDEN,), "ffn_up": (FEED, HIDDEN), "ffn_down": (HIDDEN, FEED)}
# llama.cpp fixes these sizes of Gemma 3n, and requires at least 20 layers.
_STREAMS, _LAUREL_RANK, _PER_LAYER = 4, 64, 256
_GEMMA3N_LAYER = {
    "inp_gate": (_PER_LAYER, HIDDEN),
    "proj": (HIDDEN, _PER_LAYER),
    "altup_correct_coef": (_STREAMS, _STREAMS),
    "altup_predict_coef": (_STREAMS**2, _STREAMS),
    "altup_router": (_STREAMS, HIDDEN),
    "laurel_l": (_LAUREL_RANK, HIDDEN),
    "laurel_r": (HIDDEN, _LAUREL_RANK),
    **dict.fromkeys(("post_norm", "altup_correct_scale", "altup_router_norm", "laurel_post_norm"), (HIDDEN,)),
}
OTHER_LAYERS = {
    "gpt2": {f"{name}.{end}": shape[:n] for name, shape in _GPT2.items() for end, n in (("weight", 2), ("bias", 1))},
    "mamba": {
        "attn_norm.weight": (HIDDEN,),
        "ssm_in.weight": (4 * HIDDEN, HIDDEN),
        "ssm_conv1d.weight": (2 * HIDDEN, 4),
        "ssm_x.weight": (3 * WIDTH, 2 * HIDDEN),
        "ssm_dt.weight": (2 * HIDDEN, WIDTH),
        "ssm_a": (2 * HIDDEN, WIDTH),
        "ssm_out.weight": (HIDDEN, 2 * HIDDEN),
        **dict.fromkeys(("ssm_conv1d.bias", "ssm_dt.bias", "ssm_d"), (2 * HIDDEN,)),
    },
}


def tiny_gguf(
    path: Path,
    architecture: str = "llama",
    *,
    layers: int = 6,
    heads: int = HEADS,
    kind: str = "Q8_0",
    tied: bool = True,
    factors: bool = False,
    shared_kv: int = 0,
    seed: int = 1,
    file_type: int | None = None,
    temperature: float | None = None,
    pre: str = "smollm",
    draft_head: str = "",
    calm: float = 1.0,
    endless: bool = False,
    template: str = "{% for m in messages %}{{ m.content }}{% endfor %}",
) -> Path:
    """Write one. ``kind`` is a type of tensors, or a mixture of K-quants (which these widths allow for some tensors only).
    ``factors``: with scaled rotary frequencies, as Llama 3 and Phi have them. ``draft_head``: "within" the file, or "alone" as in
    an ``mtp-`` file. With ``calm`` below 1 a token mostly follows from the last, so that the head is often right."""
    if kind in QUANTISATION_SCHEMES:
        draft = tiny_gguf(
            path.with_suffix(".f16"),
            architecture,
            layers=layers,
            kind="F16",
            tied=tied,
            factors=factors,
            seed=seed,
            template=template,
        )
        return _quantised(draft, path, QUANTISATION_SCHEMES[kind])
    writer = gguf.GGUFWriter(path, architecture)
    if file_type is not None:
        writer.add_file_type(file_type)
    if temperature is not None:
        writer.add_sampling_temp(temperature)
    writer.add_block_count(layers + bool(draft_head))
    if draft_head:
        writer.add_nextn_predict_layers(1)
    writer.add_context_length(4096)
    writer.add_embedding_length(HIDDEN)
    writer.add_feed_forward_length(FEED)
    writer.add_head_count([_step35_heads(number) for number in range(layers)] if architecture == "step35" else heads)
    writer.add_head_count_kv(heads if architecture == "gpt2" else KV_HEADS)
    writer.add_key_length(WIDTH)
    writer.add_value_length(WIDTH)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(10000.0)
    _describe(writer, architecture, layers)
    if shared_kv:
        writer.add_shared_kv_layers(shared_kv)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre)
    writer.add_token_list(TOKENS)
    writer.add_token_types([3] * len(CONTROL) + [1] * (len(TOKENS) - len(CONTROL)))
    writer.add_token_merges(["Ġ t", "h e"])
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(2)
    writer.add_chat_template(template)
    if endless:  # even at a high temperature
        writer.add_array("tokenizer.ggml.suppress_tokens", list(range(len(CONTROL))))
    shapes = _shapes(architecture, 0 if draft_head == "alone" else layers, heads, tied=tied)
    shapes |= _draft_head(architecture, layers, heads) if draft_head else {}
    for tensor in _tensors(architecture, tuple(shapes.items()), TYPES[kind], seed=seed, calm=calm):
        writer.add_tensor(*tensor)
    if factors and architecture == "phi3":
        writer.add_rope_scaling_orig_ctx_len(2048)
        writer.add_tensor("rope_factors_short.weight", np.linspace(1, 2, WIDTH // 2, dtype=np.float32))
        writer.add_tensor("rope_factors_long.weight", np.linspace(1, 8, WIDTH // 2, dtype=np.float32))
    elif factors or architecture == "gemma4":
        writer.add_tensor("rope_freqs.weight", np.linspace(1, 8, WIDTH // 2, dtype=np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


@lru_cache(maxsize=16)
def _tensors(architecture, shapes, kind, *, seed, calm):
    """Return the arguments of `GGUFWriter.add_tensor` for each tensor. Many tests write the same weights."""
    tensors = []
    source = np.random.default_rng(seed)
    for name, shape in shapes:
        values = source.standard_normal(shape, dtype=np.float32)
        if len(shape) == 1 or name.endswith(("bias", "conv1d.weight", "ssm_a")):
            values = values * np.float32(0.1) + np.float32(0 if name.endswith("bias") else 1)
            tensors.append((name, values * np.float32(_scale(architecture, name))))
            continue
        values *= np.float32(2.0 if name == "token_embd.weight" else 1.5 * shape[-1] ** -0.5)
        if name.startswith("blk."):
            values *= np.float32(calm)
        if name.endswith("eh_proj.weight"):  # it passes the last token on
            values = 0.1 * values + 2 * np.eye(*shape, dtype=np.float32)
        if shape[0] == len(TOKENS):
            values[: len(CONTROL)] *= np.float32(0.1)  # so that no answer ends early
        fitting = next(each for each in (kind, TYPES["Q8_0"], TYPES["F32"]) if shape[-1] % BLOCKS[each][0] == 0)
        tensors.append((name, _blocks(values, fitting, source).view(np.int8), shape, fitting))
    return tensors


def _blocks(values, kind, source):
    """``values`` in a type of weights. A grid takes long to search, so it gets random weights of their size."""
    if kind.name in ("F32", "F16", "BF16", "Q8_0", "Q5_1", "Q5_0", "Q4_1", "Q4_0", "MXFP4"):
        return gguf.quants.quantize(values, kind)

    from ctypes import c_int, c_int64, c_void_p

    from meshd.inference.llama_engine.ggml import function
    from meshd.inference.llama_engine.library import dequantize

    count, size = BLOCKS[kind]
    if kind.name.startswith(("IQ1", "IQ2", "IQ3")):
        blocks = source.integers(0, 256, (2000, size), np.uint8)
        peaks = np.abs(dequantize(blocks.tobytes(), kind)).reshape(-1, count).max(1) / values.std()
        return source.choice(blocks[(peaks > 1) & (peaks < 4)], values.size // count)
    blocks = np.empty((values.size // count, size), np.uint8)
    quantize = function("quantize_chunk", None, c_int, c_void_p, c_void_p, c_int64, c_int64, c_int64, c_void_p)
    quantize(kind, values.ctypes.data, blocks.ctypes.data, 0, 1, values.size, None)
    return blocks


def _describe(writer, architecture, layers):
    """The keys that only some architectures have."""
    if architecture in ("gemma2", "gemma3", "gemma3n", "gemma4", "olmo2", "gpt-oss", "cohere2") or layers == 64:
        writer.add_sliding_window(16)
    if architecture == "granite":
        writer.add_logit_scale(2.0)
        writer.add_residual_scale(0.5)
        writer.add_embedding_scale(3.0)
        writer.add_attention_scale(0.2)
    if architecture in EXPERTS_IN:
        writer.add_expert_count(EXPERTS)
        writer.add_expert_used_count(2)
        writer.add_expert_feed_forward_length(FEED)
    if architecture == "step35":
        writer.add_sliding_window(16)
        writer.add_sliding_window_pattern([number % 4 != 0 for number in range(layers)])
        writer.add_expert_shared_feed_forward_length(FEED)
        writer.add_array("step35.swiglu_clamp_exp", [0.0] * (layers - 1) + [0.5])
    if architecture == "cohere2":
        writer.add_logit_scale(0.5)
        writer.add_layer_norm_eps(1e-5)
    if architecture == "glm4moe":
        writer.add_expert_shared_count(1)
        writer.add_leading_dense_block_count(DENSE_LAYERS)
    if architecture in ("gpt2", "mamba"):
        writer.add_layer_norm_eps(1e-5)
    if architecture == "mamba":
        writer.add_ssm_conv_kernel(4)
        writer.add_ssm_inner_size(2 * HIDDEN)
        writer.add_ssm_state_size(WIDTH)
        writer.add_ssm_time_step_rank(WIDTH)
    if architecture == "gemma4":
        writer.add_sliding_window_pattern([number % 3 != 2 for number in range(layers)])
        writer.add_embedding_length_per_layer_input(0)
        for key in ("key", "value"):
            writer.add_uint32(f"gemma4.attention.{key}_length_swa", WIDTH)
    if architecture in RECURRENT_IN:
        writer.add_array(f"{architecture}.rope.dimension_sections", [6, 5, 5, 0])
        writer.add_ssm_conv_kernel(4)
        writer.add_ssm_inner_size(HEADS * WIDTH)
        writer.add_ssm_state_size(WIDTH)
        writer.add_ssm_time_step_rank(HEADS)
        writer.add_ssm_group_count(KV_HEADS)


def _step35_heads(layer):
    """Return a layer's head count. Sliding-window layers have more heads."""
    return HEADS + KV_HEADS if layer % 4 else HEADS


def _scale(architecture, name):
    """What a vector's values lie around."""
    if architecture in ("gemma3n", "gemma4") and name.endswith("q_norm.weight"):
        return WIDTH**-0.5  # its attention does not scale
    return LOGITS if name == "output_norm.weight" else -0.1 if name.endswith("ssm_a") else 1


def _shapes(architecture: str, layers: int, heads: int, *, tied: bool) -> dict[str, tuple[int, ...]]:
    found: dict[str, tuple[int, ...]] = {"token_embd.weight": (len(TOKENS), HIDDEN), "output_norm.weight": (HIDDEN,)}
    if not tied:
        found["output.weight"] = (len(TOKENS), HIDDEN)
    if architecture == "gpt2":
        found |= {"position_embd.weight": (4096, HIDDEN), "output_norm.bias": (HIDDEN,)}
    if architecture == "gemma3n":
        found |= dict.fromkeys(("altup_proj.weight", "altup_unembd_proj.weight"), (_STREAMS - 1, HIDDEN, HIDDEN))
        found["per_layer_token_embd.weight"] = (len(TOKENS), layers * _PER_LAYER)
        found["per_layer_model_proj.weight"] = (layers * _PER_LAYER, HIDDEN)
        found["per_layer_proj_norm.weight"] = (_PER_LAYER,)
    return found | {
        f"blk.{number}.{name}": shape
        for number in range(layers)
        for name, shape in (OTHER_LAYERS.get(architecture) or _layer(architecture, number, heads)).items()
    }


def _draft_head(architecture: str, layers: int, heads: int) -> dict[str, tuple[int, ...]]:
    own = {"eh_proj": (HIDDEN, 2 * HIDDEN), "enorm": (HIDDEN,), "hnorm": (HIDDEN,)}
    block = _layer(architecture, 3, heads) | {f"nextn.{name}.weight": shape for name, shape in own.items()}
    return {f"blk.{layers}.{name}": shape for name, shape in block.items()}


def _layer(kind: str, number: int, heads: int) -> dict[str, tuple[int, ...]]:
    """The tensors of one layer, as llama.cpp's loader wants them."""
    heads = _step35_heads(number) if kind == "step35" else heads
    queries, keys, experts = heads * WIDTH, KV_HEADS * WIDTH, kind in EXPERTS_IN
    experts = experts and not (kind in ("glm4moe", "step35") and number < DENSE_LAYERS)
    hybrid, fused = kind in RECURRENT_IN, kind in ("phi3", "glm4")
    shared = experts and (hybrid or kind in ("glm4moe", "step35"))
    late = kind in ("olmo2", "exaone4")  # norms only behind attention and feed-forward
    parts: list[tuple[bool, dict[str, tuple[int, ...]]]] = [
        (True, {"attn_output.weight": (HIDDEN, queries)}),
        (kind == "phi3", {"attn_qkv.weight": (queries + 2 * keys, HIDDEN)}),
        (kind != "phi3", {"attn_q.weight": ((1 + hybrid) * queries, HIDDEN), "attn_k.weight": (keys, HIDDEN)}),
        (kind != "phi3", {"attn_v.weight": (keys, HIDDEN)}),
        (not late, {"attn_norm.weight": (HIDDEN,)}),
        (not late and not hybrid and kind not in ("gpt-oss", "glm4moe", "cohere2"), {"ffn_norm.weight": (HIDDEN,)}),
        (late or kind.startswith("gemma") or kind == "glm4", {"post_ffw_norm.weight": (HIDDEN,)}),
        (late or hybrid or kind.startswith(("gemma", "gpt", "glm")), {"post_attention_norm.weight": (HIDDEN,)}),
        (experts, {"ffn_gate_inp.weight": (EXPERTS, HIDDEN), "ffn_down_exps.weight": (EXPERTS, HIDDEN, FEED)}),
        (experts, dict.fromkeys(("ffn_gate_exps.weight", "ffn_up_exps.weight"), (EXPERTS, FEED, HIDDEN))),
        (fused, {"ffn_up.weight": (2 * FEED, HIDDEN)}),
        (not experts and not fused, dict.fromkeys(("ffn_gate.weight", "ffn_up.weight"), (FEED, HIDDEN))),
        (not experts, {"ffn_down.weight": (HIDDEN, FEED)}),
        (kind in ("qwen2", "gpt-oss"), {"attn_q.bias": (queries,), "attn_k.bias": (keys,), "attn_v.bias": (keys,)}),
        (kind == "gpt-oss", {"attn_output.bias": (HIDDEN,), "attn_sinks.weight": (HEADS,)}),
        (kind == "gpt-oss", {"ffn_gate_inp.bias": (EXPERTS,), "ffn_down_exps.bias": (EXPERTS, HIDDEN)}),
        (kind == "gpt-oss", dict.fromkeys(("ffn_gate_exps.bias", "ffn_up_exps.bias"), (EXPERTS, FEED))),
        (kind in HEAD_NORMS_IN, dict.fromkeys(("attn_q_norm.weight", "attn_k_norm.weight"), (WIDTH,))),
        (kind == "gemma3n", {f"{name}.weight": shape for name, shape in _GEMMA3N_LAYER.items()}),
        (kind == "step35", {"attn_gate.weight": (heads, HIDDEN)}),
        (kind == "olmo2", {"attn_q_norm.weight": (queries,), "attn_k_norm.weight": (keys,)}),
        (shared, dict.fromkeys(("ffn_gate_shexp.weight", "ffn_up_shexp.weight"), (FEED, HIDDEN))),
        (shared, {"ffn_down_shexp.weight": (HIDDEN, FEED)}),
        (shared, {"ffn_gate_inp_shexp.weight": (HIDDEN,)} if hybrid else {"exp_probs_b.bias": (EXPERTS,)}),
    ]
    found = {name: shape for wanted, shapes in parts if wanted for name, shape in shapes.items()}
    if not hybrid or number % 4 == 3:
        return found
    gates = dict.fromkeys(("ssm_beta.weight", "ssm_alpha.weight"), (HEADS, HIDDEN))
    return {name: shape for name, shape in found.items() if not name.startswith("attn_")} | {
        "attn_norm.weight": (HIDDEN,),
        "attn_qkv.weight": (2 * keys + queries, HIDDEN),
        "attn_gate.weight": (queries, HIDDEN),
        "ssm_conv1d.weight": (2 * keys + queries, 4),
        "ssm_dt.bias": (HEADS,),
        "ssm_a": (HEADS,),
        "ssm_norm.weight": (WIDTH,),
        "ssm_out.weight": (HIDDEN, queries),
        **({"ssm_ba.weight": (2 * HEADS, HIDDEN)} if kind == "qwen3next" else gates),
    }


def keep_gguf(model, folder: Path) -> None:
    LayerCopy(lay_out(model, folder), folder).run(lambda *_: None, lambda: None)
    for note in folder.glob("*.done"):
        note.unlink()


def stored(source: Path, folder: Path) -> Path:
    """A model folder as `meshd pull` makes it, without a qspec."""
    folder.mkdir()
    keep_gguf(model := open_gguf(source), folder)
    write_manifest(folder, make_manifest(folder, "tiny", "gguf:tiny", survey=survey_gguf(model, folder)))
    return folder


def _quantised(source: Path, path: Path, mixture: int) -> Path:
    import ctypes
    import os

    from meshd.inference.llama_engine.bindings import lib
    from meshd.inference.llama_engine.library import start

    start()
    options = lib.llama_model_quantize_default_params()
    options.ftype = mixture
    assert lib.llama_model_quantize(os.fsencode(source), os.fsencode(path), ctypes.byref(options)) == 0
    source.unlink()
    return path


def whole_logits(
    path: Path, ids: list[int], *, prompt: int, repacked: bool = False, in_ram: str = "", n_ctx: int = 0
) -> Any:
    """The logits of every position of the whole file, computed by llama.cpp itself in one context, ids in, with the settings that
    stages have: the first ``prompt`` ids in blocks, the others one by one.
    With a pattern ``in_ram``, all other tensors are on GPUs."""
    import ctypes
    import os

    from meshd.inference.llama_engine.bindings import lib
    from meshd.inference.llama_engine.devices import backend_call
    from meshd.inference.llama_engine.library import start

    start()
    model_options, options = lib.llama_model_default_params(), lib.llama_context_default_params()
    model_options.n_gpu_layers, model_options.use_extra_bufts = 0, repacked
    if in_ram:
        pattern = ctypes.create_string_buffer(in_ram.encode())
        overrides = (ctypes.c_void_p * 4)(ctypes.addressof(pattern), backend_call("cpu_buffer_type", ctypes.c_void_p))
        model_options.n_gpu_layers, model_options.tensor_buft_overrides = -1, ctypes.addressof(overrides)
    else:  # a GPU that is merely found would keep the weights from being repacked
        no_gpus = (ctypes.c_void_p * 1)()
        model_options.devices = ctypes.addressof(no_gpus)
    model = lib.llama_model_load_from_file(os.fsencode(path), model_options)
    assert model, path
    options.n_ctx, options.n_batch, options.n_ubatch = n_ctx, 64, 64  # 0: the model's own context
    options.n_threads = options.n_threads_batch = 1
    options.flash_attn_type, options.op_offload = 1, False
    if in_ram:
        from meshd.inference.llama_engine.devices import gpus

        options.op_offload = True
        options.flash_attn_type = 0 if "llvmpipe" in next(gpus())[0].model else -1  # see `library.flash_attention`
    options.kv_unified = options.swa_full = True
    context = lib.llama_init_from_model(model, options)
    found, at, vocabulary = [], 0, lib.llama_vocab_n_tokens(lib.llama_model_get_vocab(model))
    for n in [min(64, prompt - first) for first in range(0, prompt, 64)] + [1] * (len(ids) - prompt):
        given = np.array(ids[at : at + n], np.int32)
        flags, places = np.ones(n, np.int8), np.arange(at, at + n, dtype=np.int32)
        batch = lib.llama_batch(n_tokens=n)
        batch.token = given.ctypes.data_as(ctypes.POINTER(ctypes.c_int32))
        batch.pos = places.ctypes.data_as(ctypes.POINTER(ctypes.c_int32))
        batch.logits = flags.ctypes.data_as(ctypes.POINTER(ctypes.c_int8))
        assert lib.llama_decode(context, batch) == 0
        found.append(np.ctypeslib.as_array(lib.llama_get_logits(context), (n, vocabulary)).copy())
        at += n
    lib.llama_free(context)
    lib.llama_model_free(model)
    return np.concatenate(found)


def served_logits(path: Path, ids: list[int], *, prompt: int) -> Any:
    """As `whole_logits`, but by one undisturbed stage with the kernels that a node takes by default."""
    import tempfile
    from contextlib import closing

    from meshd.inference.llama_engine.calibration import calibrate
    from meshd.inference.llama_engine.kernels.choice import choose_kernels
    from meshd.inference.llama_engine.stage import LlamaStage
    from meshd.inference.worker.stage import Item
    from meshd.models.formats.manifest import read_manifest

    with tempfile.TemporaryDirectory() as scratch:
        folder = stored(path, Path(scratch, "m"))
        layers = read_manifest(folder).spec.whole
        kernels = choose_kernels("auto", gpu="").kernels
        with closing(LlamaStage(folder, layers, threads=1, kv_bytes=256 << 20, kernels=kernels)) as stage:
            calibrate(stage)
            item = Item(stage.state(layers), 0, len(ids), len(ids), prompt, np.array(ids))
            return stage.step(layers, [item], logits=True)[0]
