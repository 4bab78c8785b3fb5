"""A GGUF with layers of Qwen3.6-35B-A3B's shape and random weights. Three of four are recurrent. Each has 256 experts, 0.5 GB."""

from functools import partial

import gguf
import numpy as np

LAYERS, HIDDEN, EXPERTS, FEED = 4, 2048, 256, 512
HEAD, HEADS, KV_HEADS = 256, 16, 2
STATE, STATE_HEADS, STATE_GROUPS = 128, 32, 16
INNER, MIXED = STATE_HEADS * STATE, (STATE_HEADS + 2 * STATE_GROUPS) * STATE
KIND = gguf.GGMLQuantizationType.Q4_K
_BLOCK_BYTES = 144
_STOCK_BLOCKS = 3_000_017  # matrices are cut from this, each from a place of its own

_MATRICES = {
    "ffn_gate_exps": (EXPERTS, FEED, HIDDEN),
    "ffn_up_exps": (EXPERTS, FEED, HIDDEN),
    "ffn_down_exps": (EXPERTS, HIDDEN, FEED),
    "ffn_gate_shexp": (FEED, HIDDEN),
    "ffn_up_shexp": (FEED, HIDDEN),
    "ffn_down_shexp": (HIDDEN, FEED),
}
_ATTENTION = {
    "attn_q": (2 * HEADS * HEAD, HIDDEN),
    "attn_k": (KV_HEADS * HEAD, HIDDEN),
    "attn_v": (KV_HEADS * HEAD, HIDDEN),
    "attn_output": (HIDDEN, HEADS * HEAD),
}
_RECURRENT = {
    "attn_qkv": (MIXED, HIDDEN),
    "attn_gate": (INNER, HIDDEN),
    "ssm_out": (HIDDEN, INNER),
    "ssm_beta": (STATE_HEADS, HIDDEN),
    "ssm_alpha": (STATE_HEADS, HIDDEN),
}
_SIZES = {
    "context_length": 16384,
    "embedding_length": HIDDEN,
    "expert_count": EXPERTS,
    "expert_used_count": 8,
    "expert_feed_forward_length": FEED,
    "expert_shared_feed_forward_length": FEED,
    "head_count": HEADS,
    "head_count_kv": KV_HEADS,
    "key_length": HEAD,
    "value_length": HEAD,
    "rope_dimension_count": 64,
    "ssm_conv_kernel": 4,
    "ssm_inner_size": INNER,
    "ssm_state_size": STATE,
    "ssm_time_step_rank": STATE_HEADS,
    "ssm_group_count": STATE_GROUPS,
    "layer_norm_rms_eps": 1e-6,
    "file_type": gguf.LlamaFileType.MOSTLY_Q4_K_M,
}


def random_experts(folder, tokenizer_of, layers=LAYERS):
    """The file in ``folder``, with the tokenizer of the GGUF ``tokenizer_of``. One that is there already is taken."""
    path = folder / f"random-experts-{layers}.gguf"
    if not path.exists():
        _write(path.with_suffix(".part"), gguf.GGUFReader(tokenizer_of).fields, layers).replace(path)
    return path


def _write(path, fields, layers):
    writer = gguf.GGUFWriter(path, "qwen35moe")
    rng = np.random.default_rng(1)
    stock = np.frombuffer(rng.bytes(_STOCK_BLOCKS * _BLOCK_BYTES), np.uint8).reshape(-1, _BLOCK_BYTES)
    contents = []  # a function for each tensor, so that only one is in memory at a time
    for key, value in (_SIZES | {"block_count": layers}).items():
        getattr(writer, f"add_{key}")(value)
    writer.add_array("qwen35moe.rope.dimension_sections", [11, 11, 10, 0])
    for key, field in fields.items():
        if key.startswith("tokenizer."):
            writer.add_key_value(key, field.contents(), *field.types)

    def floats(name, shape, value=1.0):
        values = np.full(shape, value, np.float32)
        writer.add_tensor_info(name, values.shape, values.dtype, values.nbytes)
        contents.append(lambda: values)

    def blocks(count, spread):
        cut = np.take(stock, np.arange(count) + rng.integers(len(stock)), axis=0, mode="wrap")
        scale = spread / (4.6 * 32)
        cut[:, :4] = np.array([scale, 7.5 * scale], np.float16).view(np.uint8)
        cut[:, 4:16] = [0xA0] * 8 + [0] * 4  # all scales and minimums are 32
        return cut

    def matrix(name, shape, spread):
        """Its weights have the mean 0 and the standard deviation ``spread``."""
        count = int(np.prod(shape)) // 256
        stored = (*shape[:-1], shape[-1] // 256 * _BLOCK_BYTES)
        writer.add_tensor_info(f"{name}.weight", stored, np.dtype(np.uint8), count * _BLOCK_BYTES, KIND)
        contents.append(partial(blocks, count, spread))

    vocabulary = len(fields["tokenizer.ggml.tokens"].data)
    matrix("token_embd", (vocabulary, HIDDEN), 1.0)
    matrix("output", (vocabulary, HIDDEN), 0.05)
    floats("output_norm.weight", HIDDEN)
    for layer in range(layers):
        block = f"blk.{layer}."
        attends = layer % 4 == 3
        for name, shape in (_MATRICES | (_ATTENTION if attends else _RECURRENT)).items():
            calm = 0.3 if shape[-2] == HIDDEN else 1.0  # else the model is too chaotic to be proven
            matrix(block + name, shape, calm * shape[-1] ** -0.5)
        floats(
            block + "ffn_gate_inp.weight", (EXPERTS, HIDDEN), rng.standard_normal((EXPERTS, HIDDEN), np.float32) / 45
        )
        floats(block + "ffn_gate_inp_shexp.weight", HIDDEN, 0.0)
        norms = {"attn_q_norm": HEAD, "attn_k_norm": HEAD} if attends else {"ssm_norm": STATE}
        for name, width in (norms | {"attn_norm": HIDDEN, "post_attention_norm": HIDDEN}).items():
            floats(f"{block}{name}.weight", width)
        if not attends:
            floats(block + "ssm_conv1d.weight", (MIXED, 4), 0.5)
            floats(block + "ssm_dt.bias", STATE_HEADS, 0.0)
            floats(block + "ssm_a", STATE_HEADS, -0.05)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for content in contents:
        writer.write_tensor_data(content())
    writer.close()
    return path
