"""Tiny embedders with random weights, as sentence-transformers saves them and as llama.cpp's converter writes them."""

import json
import string

import gguf
import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

WIDTH, FEED, HEADS, LAYERS, POSITIONS = 32, 64, 2, 2, 64
SPECIAL = ["[UNK]", "[PAD]", "[CLS]", "[SEP]"]
LETTERS = string.ascii_lowercase + "рекаほん河\u1100\u1161\u11bc"  # the last three spell 강
VOCABULARY = [*SPECIAL, *LETTERS, *(f"##{letter}" for letter in LETTERS), "the", "river"]
CLS, SEP = 2, 3
TEXTS = ["The river", "a", "Река 河 ほん", "naïve [SEP] Café", "  ", "the quick brown fox jumps over the lazy dog " * 4]


def tokenizer():
    made = Tokenizer(models.WordPiece({token: at for at, token in enumerate(VOCABULARY)}, unk_token="[UNK]"))
    made.normalizer, made.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
    made.decoder = decoders.WordPiece()
    made.add_special_tokens(SPECIAL)
    made.post_processor = processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1", [("[CLS]", CLS), ("[SEP]", SEP)]
    )
    return made


def write(path, document):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document))


def pipeline(folder, *modules, length=None):
    """``modules``: the class and the config of each one after the transformer."""
    listed = [{"path": "", "type": "sentence_transformers.models.Transformer"}]
    for at, (kind, config) in enumerate(modules, 1):
        listed.append({"path": f"{at}_{kind}", "type": f"sentence_transformers.models.{kind}"})
        if config:
            write(folder / f"{at}_{kind}/config.json", config)
    write(folder / "modules.json", listed)
    write(folder / "sentence_bert_config.json", {"max_seq_length": length})
    return folder


MEAN, NORMALIZE = ("Pooling", {"pooling_mode_mean_tokens": True, "pooling_mode_cls_token": False}), ("Normalize", {})

_BERT = {
    "attn_q": ("attention.self.query", WIDTH, WIDTH),
    "attn_k": ("attention.self.key", WIDTH, WIDTH),
    "attn_v": ("attention.self.value", WIDTH, WIDTH),
    "attn_output": ("attention.output.dense", WIDTH, WIDTH),
    "attn_output_norm": ("attention.output.LayerNorm", WIDTH),
    "ffn_up": ("intermediate.dense", FEED, WIDTH),
    "ffn_down": ("output.dense", WIDTH, FEED),
    "layer_output_norm": ("output.LayerNorm", WIDTH),
}
_TABLES = {
    "token_embd": ("embeddings.word_embeddings", len(VOCABULARY), WIDTH),
    "position_embd": ("embeddings.position_embeddings", POSITIONS, WIDTH),
    "token_types": ("embeddings.token_type_embeddings", 2, WIDTH),
}


def _bert_tensors(labels):
    """(llama.cpp's name, the checkpoint's name, values)"""
    rng = np.random.default_rng(7)
    modules = {**_TABLES, "token_embd_norm": ("embeddings.LayerNorm", WIDTH)}
    for layer in range(LAYERS):
        modules |= {f"blk.{layer}.{k}": (f"encoder.layer.{layer}.{v[0]}", *v[1:]) for k, v in _BERT.items()}
    if labels:
        modules |= {"cls": ("pooler.dense", WIDTH, WIDTH), "cls.output": ("classifier", labels, WIDTH)}
    for name, (source, *shape) in modules.items():
        yield f"{name}.weight", f"{source}.weight", rng.normal(len(shape) == 1, 0.2, shape).astype(np.float32)
        if name not in _TABLES:
            yield f"{name}.bias", f"{source}.bias", rng.normal(0, 0.1, shape[0]).astype(np.float32)


def bert_folder(folder, labels=0, **changes):
    """With ``labels`` it is a classifier."""
    config = {
        "model_type": "bert",
        "architectures": ["BertForSequenceClassification" if labels else "BertModel"],
        "hidden_size": WIDTH,
        "intermediate_size": FEED,
        "num_attention_heads": HEADS,
        "num_hidden_layers": LAYERS,
        "max_position_embeddings": POSITIONS,
        "vocab_size": len(VOCABULARY),
    }
    write(folder / "config.json", config | changes)
    save_file({source: values for _, source, values in _bert_tensors(labels)}, folder / "model.safetensors")
    tokenizer().save(str(folder / "tokenizer.json"))
    return folder


def bert_gguf(path, labels=0, pooling=None):
    """The same model as `bert_folder`."""
    writer = gguf.GGUFWriter(path, "bert")
    counts = {"block_count": LAYERS, "context_length": POSITIONS, "embedding_length": WIDTH}
    counts |= {"feed_forward_length": FEED, "attention.head_count": HEADS}
    for key, value in (counts | ({"pooling_type": pooling} if pooling else {})).items():
        writer.add_uint32(f"bert.{key}", value)
    writer.add_layer_norm_eps(1e-12)
    writer.add_causal_attention(False)
    writer.add_tokenizer_model("bert")
    writer.add_token_list([t if t in SPECIAL else t[2:] if t[:2] == "##" else f"\u2581{t}" for t in VOCABULARY])
    writer.add_token_types([3 if token in SPECIAL else 1 for token in VOCABULARY])
    writer.add_token_type_count(2)
    for key, token in {"unknown": 0, "padding": 1, "bos": CLS, "seperator": SEP, "mask": 1}.items():
        writer.add_uint32(f"tokenizer.ggml.{key}_token_id", token)
    for name, _, values in _bert_tensors(labels):
        writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
