"""Generates a small byte-level Llama with random weights, for testing an engine when no model is stored."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import gguf
import numpy as np

# These are the generated model's dimensions. `_WIDTH` is its hidden size.
_LAYERS: Final = 4
_WIDTH: Final = 768
_FEED_FORWARD_WIDTH: Final = 2048
_HEADS: Final = 12
_KV_HEADS: Final = 4
_KV_WIDTH: Final = _WIDTH // _HEADS * _KV_HEADS
# These are the shapes of each layer's weight matrices.
_MATRICES: Final = {
    "attn_q": (_WIDTH, _WIDTH),
    "attn_k": (_KV_WIDTH, _WIDTH),
    "attn_v": (_KV_WIDTH, _WIDTH),
    "attn_output": (_WIDTH, _WIDTH),
    "ffn_gate": (_FEED_FORWARD_WIDTH, _WIDTH),
    "ffn_up": (_FEED_FORWARD_WIDTH, _WIDTH),
    "ffn_down": (_WIDTH, _FEED_FORWARD_WIDTH),
}
# The vocabulary consists of these control tokens and one token for each byte.
_CONTROL: Final = ("<unk>", "<s>", "</s>")
_BYTES: Final = tuple(f"<0x{byte:02X}>" for byte in range(256))
# The weight matrices are quantised to this type.
_TYPE: Final = gguf.GGMLQuantizationType.Q8_0


def write_random_model(path: Path) -> None:
    """Write a Llama with random weights as a GGUF of about 27 MB. It is the same on every device. Raises OSError."""
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(_LAYERS)
    writer.add_context_length(2048)
    writer.add_embedding_length(_WIDTH)
    writer.add_feed_forward_length(_FEED_FORWARD_WIDTH)
    writer.add_head_count(_HEADS)
    writer.add_head_count_kv(_KV_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("llama")
    writer.add_token_list([*_CONTROL, *_BYTES])
    writer.add_token_types([gguf.TokenType.CONTROL] * len(_CONTROL) + [gguf.TokenType.BYTE] * len(_BYTES))
    writer.add_chat_template("{% for message in messages %}{{ message.content }}{% endfor %}")
    source = np.random.default_rng(1)

    def add_matrix(name: str, rows: int, width: int) -> None:
        values = source.standard_normal((rows, width), dtype=np.float32) * np.float32(width**-0.5)
        writer.add_tensor(f"{name}.weight", gguf.quants.quantize(values, _TYPE), raw_dtype=_TYPE)

    for name in ("token_embd", "output"):
        add_matrix(name, len(_CONTROL) + len(_BYTES), _WIDTH)
    writer.add_tensor("output_norm.weight", np.ones(_WIDTH, np.float32))
    for layer in range(_LAYERS):
        for name, shape in _MATRICES.items():
            add_matrix(f"blk.{layer}.{name}", *shape)
        for name in ("attn_norm", "ffn_norm"):
            writer.add_tensor(f"blk.{layer}.{name}.weight", np.ones(_WIDTH, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
