"""A GGUF with the shape of a real model and random weights, written quickly."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import gguf
import numpy as np

from meshd.vocabulary import MB

HEAD, KV_HEADS, VOCAB = 128, 8, 128256
KIND = gguf.GGMLQuantizationType.Q4_K
_SCALES = np.array([0.0005, 0.004], np.float16)  # of a block, so that matrices keep rows at their size
_STOCK_BYTES = 64 * MB  # matrices are cut from this, each from a place of its own


SHAPES = {
    "wide": {"layers": 4, "hidden": 4096, "feed": 256, "vocab": 2048},
    "wide-draft": {"layers": 1, "hidden": 4096, "feed": 256, "vocab": 2048},
    "1B": {"layers": 16, "hidden": 2048, "feed": 8192},
    "8B": {"layers": 32, "hidden": 4096, "feed": 14336, "tied": False},
    "8B-cache": {"layers": 32, "hidden": 256, "feed": 256, "vocab": 2048, "heads": KV_HEADS, "context": 131072},
    "16B": {"layers": 48, "hidden": 5120, "feed": 15360, "tied": False},
}


def random_gguf(folder: Path, shape: str) -> Path:
    """A file of a Llama 3's shape in ``folder``; one that is there already is taken."""
    path = folder / f"{shape}.gguf"
    if not path.exists():
        write_random_gguf(path.with_suffix(".part"), **SHAPES[shape]).replace(path)
    return path


def write_random_gguf(
    path: Path,
    layers: int = 28,
    *,
    hidden: int = 3072,
    feed: int = 8192,
    tied: bool = True,
    vocab: int = VOCAB,
    heads: int = 0,
    context: int = 8192,
) -> Path:
    """Write it. The defaults are the shape of Llama 3.2 3B: 1.8 GB."""
    heads = heads or hidden // HEAD
    rng = np.random.default_rng(1)
    values, size = gguf.GGML_QUANT_SIZES[KIND]
    stock = rng.integers(0, 256, (_STOCK_BYTES // size, size), np.uint8)
    stock[:, :4] = _SCALES.view(np.uint8)
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_block_count(layers)
    writer.add_context_length(context)
    writer.add_embedding_length(hidden)
    writer.add_feed_forward_length(feed)
    writer.add_head_count(heads)
    writer.add_key_length(HEAD)
    writer.add_value_length(HEAD)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_rope_freq_base(500000.0)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q4_K_M)
    add_tokenizer(writer, vocab)
    writer.add_chat_template("{% for message in messages %}{{ message.content }}{% endfor %}")
    shapes = [
        *_shapes(layers, hidden, feed, vocab, heads * HEAD),
        *([] if tied else [("output.weight", (vocab, hidden))]),
    ]
    for name, (*rows, columns) in shapes:
        if rows:
            writer.add_tensor_info(
                name, (*rows, columns // values * size), np.dtype(np.uint8), rows[0] * columns // values * size, KIND
            )
        else:
            writer.add_tensor_info(name, (columns,), np.dtype(np.float32), 4 * columns)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    for _, (*rows, columns) in shapes:
        if not rows:
            writer.write_tensor_data(np.ones(columns, np.float32))
            continue
        blocks = rows[0] * columns // values
        begin = int(rng.integers(0, len(stock)))
        whole = np.concatenate([stock[begin:], *itertools.repeat(stock, blocks // len(stock) + 1)])[:blocks]
        writer.write_tensor_data(whole)
    writer.close()
    return path


def _shapes(layers: int, hidden: int, feed: int, vocab: int, queries: int) -> Iterator[tuple[str, tuple[int, ...]]]:
    keys = HEAD * KV_HEADS
    yield "token_embd.weight", (vocab, hidden)
    for layer in range(layers):
        yield f"blk.{layer}.attn_norm.weight", (hidden,)
        yield f"blk.{layer}.ffn_norm.weight", (hidden,)
        for name, rows in (("attn_q", queries), ("attn_k", keys), ("attn_v", keys)):
            yield f"blk.{layer}.{name}.weight", (rows, hidden)
        yield f"blk.{layer}.attn_output.weight", (hidden, queries)
        for name in ("ffn_gate", "ffn_up"):
            yield f"blk.{layer}.{name}.weight", (feed, hidden)
        yield f"blk.{layer}.ffn_down.weight", (hidden, feed)
    yield "output_norm.weight", (hidden,)


def add_tokenizer(writer: gguf.GGUFWriter, size: int = VOCAB) -> int:
    """Give a file a made-up tokenizer, and return its ``size``."""
    tokens, merges = _vocabulary(size)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("llama-bpe")
    writer.add_token_list(tokens)
    writer.add_token_merges(merges)
    writer.add_token_types([3] * 256 + [1] * (size - 256))
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    return size


def letter_id(letter: str) -> int:
    """Return the token id of a printable ASCII character in that tokenizer."""
    return 256 + ord(letter) - ord("!")


def _vocabulary(size: int) -> tuple[list[str], list[str]]:
    """Control tokens, bytes, and as many pairs and threes of them as there is room for."""
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    letters = [chr(byte) for byte in printable] + [chr(256 + number) for number in range(256 - len(printable))]
    pairs = [(a, b) for a in letters for b in letters]
    threes = [(a + b, c) for (a, b), c in zip(pairs, itertools.cycle(letters), strict=False)]
    merges = [*pairs, *threes][: size - 512]
    control = [f"<|reserved_{number}|>" for number in range(256)]
    return [*control, *letters, *("".join(pair) for pair in merges)], [" ".join(pair) for pair in merges]
