"""Each family of checkpoints, converted and computed by llama.cpp, against transformers."""

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
pytest.importorskip("transformers", reason="needs the engine extra")

import torch  # after the checks for the extras
import transformers
from safetensors.numpy import save_file

from tests.chain.embeddings import tiny
from tests.chain.embeddings.computing import computed, distance, pulled

pytestmark = [pytest.mark.gguf, pytest.mark.torch]

SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "num_hidden_layers": 3}
GROUPED = {**SIZES, "num_key_value_heads": 1, "head_dim": 16}
TOKENS = {"bos_token_id": 2, "eos_token_id": 3, "cls_token_id": 2, "sep_token_id": 3}
FAMILIES = {
    "bert": SIZES,
    "xlm-roberta": {**SIZES, "type_vocab_size": 2},
    "mpnet": SIZES,
    "nomic_bert": SIZES,
    "distilbert": {"dim": 32, "hidden_dim": 64, "n_heads": 2, "n_layers": 3},
    "modernbert": {**SIZES, **TOKENS, "local_attention": 8, "classifier_pooling": "mean"},
    "gemma3_text": {
        **GROUPED,
        "use_bidirectional_attention": True,
        "query_pre_attn_scalar": 16,
        "sliding_window": 8,
        "sliding_window_pattern": 3,
    },
    "qwen3": GROUPED,
}
LENGTH = 600


def saved(kind, folder, auto=transformers.AutoModel, **more):
    sizes = {"vocab_size": len(tiny.VOCABULARY), "max_position_embeddings": LENGTH + 2, "pad_token_id": 1}
    torch.manual_seed(0)
    auto.from_config(transformers.AutoConfig.for_model(kind, **FAMILIES[kind], **sizes, **more)).save_pretrained(folder)
    model = auto.from_pretrained(folder).eval()
    config = (folder / "config.json").read_text()
    with torch.no_grad():
        for name, values in model.named_parameters():  # large enough that every tensor matters
            values.add_(torch.randn_like(values) * (1.0 if "relative" in name else 0.15))
    model.save_pretrained(folder)
    (folder / "config.json").write_text(config)  # Gemma halves its window at every load
    tiny.tokenizer().save(str(folder / "tokenizer.json"))
    return model


def encoded(text, second=None, length=LENGTH):
    tokenizer = tiny.tokenizer()
    tokenizer.enable_truncation(length)
    return tokenizer.encode(text, second)


def unit(rows):
    return rows / np.linalg.norm(rows, axis=1, keepdims=True)


def last_rows(model):
    with torch.no_grad():
        return [model(torch.tensor([encoded(text).ids])).last_hidden_state[0].numpy() for text in tiny.TEXTS]


@pytest.mark.parametrize("kind", FAMILIES)
def test_vectors_are_those_of_transformers(kind, tmp_path):
    model, mode = saved(kind, tmp_path / "model"), "lasttoken" if "qwen" in kind else "mean"
    tiny.pipeline(tmp_path / "model", ("Pooling", {"pooling_mode": mode}), length=LENGTH)
    texts = [*tiny.TEXTS, tiny.TEXTS[-1] * 9, "a"]  # one is cut, and needs a larger context than the one after it
    with torch.no_grad():
        rows = [model(torch.tensor([encoded(text).ids])).last_hidden_state[0].numpy() for text in texts]
    theirs = np.array([each[-1] if mode == "lasttoken" else each.mean(0) for each in rows])
    assert distance(computed(pulled(tmp_path / "model", tmp_path), texts), theirs) < (0.03 if "gemma" in kind else 0.01)


@pytest.mark.parametrize("kind", ["bert", "xlm-roberta", "distilbert", "modernbert"])
def test_scores_are_those_of_the_cross_encoder(kind, tmp_path):
    model = saved(kind, tmp_path / "model", transformers.AutoModelForSequenceClassification, num_labels=1)
    tiny.write(tmp_path / "model/tokenizer_config.json", {"model_max_length": 40})
    theirs = []
    for pair in (encoded("where is the river", text, 40) for text in tiny.TEXTS):
        types = {"token_type_ids": torch.tensor([pair.type_ids])} if kind in ("bert", "xlm-roberta") else {}
        with torch.no_grad():
            theirs.append(model(torch.tensor([pair.ids]), **types).logits[0].numpy())
    ours = computed(pulled(tmp_path / "model", tmp_path), tiny.TEXTS, "where is the river")
    assert np.abs(ours - theirs).max() < 0.01 < np.ptp(theirs)


def test_dense_layers_and_normalisation_follow_the_pooling(tmp_path):
    model, rng = saved("bert", tmp_path / "model"), np.random.default_rng(0)
    dense = "Dense", {"out_features": 8, "activation_function": "torch.nn.modules.activation.Tanh"}
    tiny.pipeline(tmp_path / "model", ("Pooling", {"pooling_mode_cls_token": True}), dense, tiny.NORMALIZE)
    weight, bias = rng.normal(0, 0.2, (8, 32)).astype(np.float32), rng.normal(0, 0.2, 8).astype(np.float32)
    save_file({"linear.weight": weight, "linear.bias": bias}, tmp_path / "model/2_Dense/model.safetensors")
    theirs = unit(np.tanh(np.array([rows[0] for rows in last_rows(model)]) @ weight.T + bias))
    assert distance(computed(pulled(tmp_path / "model", tmp_path), tiny.TEXTS), theirs) < 0.01


def test_all_kinds_of_pooling_are_joined_in_the_order_of_their_flags(tmp_path):
    flags = ["lasttoken", "mean_tokens", "weightedmean_tokens", "max_tokens", "mean_sqrt_len_tokens", "cls_token"]
    model = saved("bert", tmp_path / "model")
    tiny.pipeline(tmp_path / "model", ("Pooling", {f"pooling_mode_{flag}": True for flag in flags}))
    for ours, rows in zip(computed(pulled(tmp_path / "model", tmp_path), tiny.TEXTS), last_rows(model), strict=True):
        places = np.arange(1, len(rows) + 1)
        means = rows.mean(0), rows.sum(0) / len(rows) ** 0.5, places @ rows / places.sum()
        assert distance(ours.reshape(6, -1), np.array([rows[0], rows.max(0), *means, rows[-1]])) < 0.01


def test_modules_may_follow_a_normalisation(tmp_path):
    model, rng = saved("bert", tmp_path / "model"), np.random.default_rng(0)
    dense = "Dense", {"out_features": 8, "activation_function": "torch.nn.modules.linear.Identity"}
    modules = tiny.MEAN, tiny.NORMALIZE, ("Dropout", {"dropout": 0.2}), dense, ("LayerNorm", {"dimension": 8})
    tiny.pipeline(tmp_path / "model", *modules)
    weight, (bias, scale, shift) = rng.normal(0, 1, (8, 32)).astype("f4"), rng.normal(0, 1, (3, 8)).astype("f4")
    save_file({"linear.weight": weight, "linear.bias": bias}, tmp_path / "model/4_Dense/model.safetensors")
    save_file({"norm.weight": scale, "norm.bias": shift}, tmp_path / "model/5_LayerNorm/model.safetensors")
    rows = unit(np.array([each.mean(0) for each in last_rows(model)])) @ weight.T + bias
    theirs = (rows - rows.mean(1, keepdims=True)) / rows.std(1, keepdims=True) * scale + shift
    assert distance(computed(pulled(tmp_path / "model", tmp_path), tiny.TEXTS), theirs) < 0.01


def test_mpnet_gets_the_exact_gelu(tmp_path):
    model = saved("mpnet", tmp_path / "model")
    with torch.no_grad():  # at -4, the approximation with tanh is nearly half too small
        for layer in model.encoder.layer:
            layer.intermediate.dense.weight.zero_()
            layer.intermediate.dense.bias.fill_(-4.0)
            layer.output.dense.weight.mul_(5000.0)
    model.save_pretrained(tmp_path / "model")
    theirs = np.array([each.mean(0) for each in last_rows(model)])
    assert distance(computed(pulled(tmp_path / "model", tmp_path), tiny.TEXTS), theirs) < 0.01
