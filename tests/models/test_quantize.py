"""Checkpoints that are quantised as they are pulled. The judges are llama.cpp's own quantiser, and transformers."""

import ctypes
import json
import os
import shutil
from dataclasses import replace

import gguf
import numpy as np
import pytest
from tokenizers import Tokenizer

from benchmarks.rigs.gguf_file import export
from meshd.cli import run
from meshd.errors import LocalError, ModelRefused, UsageError
from meshd.models import catalog
from meshd.models.catalog import BUILT_IN, CATALOG
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.formats.checkpoint import read_header
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.tokenizer import tokenizer_files
from meshd.models.quantize.blocks import quantize
from meshd.models.quantize.mixtures import QUANTISATION_SCHEMES, ModelShape, tensor_type
from meshd.models.quantize.vocabulary import vocabulary_keys
from meshd.models.repair import repair_from_source
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import flip, plan
from tests.models.download.hub_server import Hub
from tests.models.download.small_files import met
from tests.models.quantizable import checkpoint, write_tokenizer
from tests.models.tiny_gguf import TOKENS, whole_logits
from tests.models.verified import verify_shard


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 1)
    with Hub(checkpoint(tmp_path / "repository", layers=4, files=2)).running() as server:
        monkeypatch.setenv("HF_ENDPOINT", server.endpoint)
        yield server


def digest_of(folder, mixture="Q4_K_M"):
    return pull(str(folder), ModelStore.under(folder.parent / "other"), PullOptions(quantize=mixture)).spec.digest


def by_llama_cpp(source, mixture):
    from meshd.inference.llama_engine import library

    library.start()
    path, options = source.with_name(f"{mixture}.gguf"), library.lib.llama_model_quantize_default_params()
    options.ftype, options.nthread = gguf.LlamaFileType[f"MOSTLY_{mixture}"], 1
    assert not library.lib.llama_model_quantize(os.fsencode(source), os.fsencode(path), ctypes.byref(options))
    return open_gguf(path)


# --- the weights ------------------------------------------------------------------------------------------------------


@pytest.mark.gguf
@pytest.mark.parametrize("kind", ["Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K"])
def test_k_quants_have_the_weights_that_llama_cpp_gives(kind):
    pytest.importorskip("llama_cpp")
    from meshd.inference.llama_engine.ggml import function

    rows = np.random.default_rng(0).standard_t(4, (64, 1024)).astype(np.float32) * np.float32(0.02)
    rows[0], rows[1, :64], rows[2], rows[3], rows[4] = 0, 0, 1, -1, np.abs(rows[4])
    rows[5, :32] *= 1e4
    ours, its = np.frombuffer(quantize(rows, kind), np.uint8), gguf.GGMLQuantizationType[kind]
    theirs, address, count = np.zeros_like(ours), ctypes.c_void_p, ctypes.c_int64
    chunk = function("quantize_chunk", ctypes.c_size_t, ctypes.c_int, address, address, count, count, count, address)
    chunk(its, rows.ctypes.data, theirs.ctypes.data, 0, *rows.shape, None)
    same = gguf.quants.dequantize(ours, its) == gguf.quants.dequantize(theirs, its)
    assert same.all() if os.uname().machine == "x86_64" else same.mean() > 0.9  # it rounds otherwise on ARM


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize(("layers", "experts", "tied"), [(17, 0, True), (80, 0, False), (3, 8, False)])
def test_every_mixture_has_the_types_of_llama_cpp(tmp_path, store, layers, experts, tied):
    pytest.importorskip("llama_cpp")
    folder = checkpoint(tmp_path / "m", width=256, layers=layers, experts=experts, tied=tied)
    source = export(pull(str(folder), store, PullOptions(quantize="BF16")), folder, tmp_path / "m.gguf")
    build = ModelShape("llama", layers, 4, experts, tied)
    for mixture in QUANTISATION_SCHEMES if layers < 80 else ["Q4_K_S"]:
        for tensor in by_llama_cpp(source, mixture).tensors:
            assert tensor_type(mixture, build, tensor.name, tensor.shape) == tensor.kind, (mixture, tensor.name)


LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
FAMILIES = {
    "llama": {"attention_bias": True, "rope_parameters": {**LLAMA3, "original_max_position_embeddings": 32}},
    "mistral": {"head_dim": 32, "rope_parameters": {"rope_type": "linear", "factor": 2.0}},
    "mixtral": {"num_local_experts": 4},
    "qwen2": {"rope_parameters": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 1024}},
    "qwen3": {"head_dim": 32, "tie_word_embeddings": True},
    "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "norm_topk_prob": True},
}


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize(("family", "fused"), [*((family, False) for family in FAMILIES), ("qwen3_moe", True)])
def test_llama_cpp_computes_the_result_as_transformers_does_the_checkpoint(tmp_path, store, family, fused):
    pytest.importorskip("llama_cpp")
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    sizes = {"hidden_size": 64, "intermediate_size": 96, "num_attention_heads": 4, "num_key_value_heads": 2}
    sizes |= {"num_hidden_layers": 2, "vocab_size": len(TOKENS), "max_position_embeddings": 4096}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **sizes, **FAMILIES[family])
    model = transformers.AutoModelForCausalLM.from_config(config).eval().requires_grad_(False)
    for weight in model.parameters():
        weight.add_(torch.randn_like(weight) * 0.12)
    model.save_pretrained(tmp_path / "m", save_original_format=not fused)
    folder, ids = write_tokenizer(tmp_path / "m"), list(range(10, 250, 10))
    file = export(pull(str(folder), store, PullOptions(quantize="F16")), folder, tmp_path / "m.gguf")
    wanted = model(torch.tensor([ids])).logits[0].numpy()
    assert np.linalg.norm(whole_logits(file, ids, prompt=len(ids)) - wanted) < 0.01 * np.linalg.norm(wanted)


@pytest.mark.slow
def test_the_result_is_the_same_however_it_is_made(hub, store, tmp_path, monkeypatch):
    one_file = digest_of(checkpoint(tmp_path / "whole", layers=4))
    monkeypatch.setattr("meshd.models.quantize.writer._CHUNK_WEIGHTS", 200)
    model = pull("org/name", store, PullOptions(quantize="q4_k_m"))
    assert (model.name, model.quantisation, model.spec.digest) == ("org/name:Q4_K_M", "Q4_K_M", one_file)
    file = export(model, hub.folder, tmp_path / "m.gguf")
    assert pull(str(file), store, quantised=True).spec.digest == one_file


# --- the tokenizer ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pre", ["gpt-2", "smollm", "qwen2", "qwen35", "llama-bpe", "gpt-4o", "tekken"])
def test_the_pre_tokenizer_is_recognised(tmp_path, pre):
    keys = vocabulary_keys(write_tokenizer(tmp_path, pre), {}, len(TOKENS) + 2)
    assert keys["tokenizer.ggml.pre"][1] == pre
    assert keys["tokenizer.ggml.tokens"][1][: len(TOKENS)] == TOKENS
    assert keys["tokenizer.ggml.token_type"][1][-3:] == [1, 5, 5]  # rows without a token are unused


def test_a_special_token_that_is_not_named_has_no_id(tmp_path):
    keys = vocabulary_keys(write_tokenizer(tmp_path, tokens=[*TOKENS, "None"], token_type=None), {}, len(TOKENS) + 1)
    assert [key for key in keys if key.endswith("_id")] == ["tokenizer.ggml.eos_token_id"]


@pytest.mark.parametrize("prefix", [True, False])
def test_a_sentencepiece_vocabulary_keeps_the_order_of_its_merges(tmp_path, prefix):
    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *"\u2581abc", "ab", "bc"]
    given = {"tokens": tokens, "token_type": [2, 3, 3, *[6] * 256, *[1] * 6], "scores": [0.0] * 263 + [-2.0, -1.0]}
    keys = vocabulary_keys(write_tokenizer(tmp_path, model="llama", add_space_prefix=prefix, **given), {}, len(tokens))
    assert keys["tokenizer.ggml.token_type"][1] == given["token_type"]
    rebuilt = Tokenizer.from_str(json.dumps(tokenizer_files({key: its for key, (_, its) in keys.items()})[0]))
    assert rebuilt.encode("abc", add_special_tokens=False).tokens == ["\u2581", "a", "bc"][not prefix :]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "change", "cause"),
    [
        ("config.json", {"model_type": "gemma3_text"}, "cannot quantise a model of type 'gemma3_text'"),
        ("config.json", {"hidden_act": "gelu"}, "hidden_act = 'gelu'"),
        ("config.json", {"rope_scaling": {"type": "longrope"}}, "'longrope'"),
        ("config.json", {"intermediate_size": 64}, r"has shape \[32, 64\], and config.json says \[64, 64\]"),
        ("config.json", {"num_hidden_layers": 5}, "'model.layers.4.input_layernorm.weight' is in no file"),
        ("config.json", {"num_hidden_layers": 3}, "'model.layers.3.* has no place"),
        ("config.json", {"num_attention_heads": "many"}, "must be a count"),
        ("tokenizer.json", {"model": None}, "tokenizer, which cannot be read"),
        ("tokenizer.json", {"pre_tokenizer": {"type": "Whitespace"}}, "splits text into words"),
        ("tokenizer.json", {"normalizer": {"type": "Lowercase"}}, "would read .The quick.* as other tokens"),
    ],
)
def test_what_would_answer_otherwise_is_refused_before_its_weights(hub, store, file, change, cause):
    (hub.folder / file).write_text(json.dumps(json.loads((hub.folder / file).read_text()) | change))
    with pytest.raises(ModelRefused, match=cause):
        pull("org/name", store, PullOptions(quantize="Q8_0"))
    assert None not in hub.fetched("model-00001-of-00002.safetensors")


# --- pulling ----------------------------------------------------------------------------------------------------------


def test_the_checkpoint_is_never_on_the_disk(hub, store):
    def on_the_disk():
        files = [file.stat() for file in store.root.rglob("*.safetensors*") if file.suffix != ".json"]
        return sum({file.st_ino: file.st_size for file in files}.values())

    seen = []
    pull(
        "org/name",
        store,
        PullOptions(quantize="Q4_0"),
        hooks=PullHooks(progress=lambda stage, done, total: seen.append((stage, done / total, on_the_disk()))),
    )
    assert max(size for _, _, size in seen) == on_the_disk()
    assert [part for stage, part, _ in seen if stage == "quantize"][-1] == 1
    assert not any((store.root / "partial").iterdir())


@pytest.mark.slow
def test_an_interrupted_pull_goes_on(hub, store, monkeypatch):
    def interrupt(stage, done, total):
        if stage == "quantize" and done > 0.8 * total:
            raise KeyboardInterrupt

    monkeypatch.setattr("meshd.models.quantize.writer._SAVE_PROGRESS_BYTES", 1)
    with pytest.raises(KeyboardInterrupt):
        pull("org/name", store, PullOptions(quantize="Q4_K_M"), hooks=PullHooks(progress=interrupt))
    seen = []
    model = pull(
        "org/name",
        store,
        PullOptions(quantize="Q4_K_M"),
        hooks=PullHooks(progress=lambda _, done, total: seen.append(done / total)),
    )
    assert seen[0] > 0.7
    assert model.spec.digest == digest_of(hub.folder)


def test_a_file_of_which_a_tensor_is_not_wanted_is_checked_too(tmp_path, store):
    folder = checkpoint(tmp_path / "repository", unwanted=[plan("model.layers.1.self_attn.rotary_emb.inv_freq", (4,))])
    with Hub(folder).running() as hub:
        hub.rot = "model.safetensors"
        with pytest.raises(LocalError, match="arrived corrupted"):
            pull("org/name", store, PullOptions(quantize="Q8_0"), endpoint=hub.endpoint)


@pytest.mark.slow
def test_what_came_wrong_before_an_interruption_is_found_after_it(hub, store, monkeypatch):
    shutil.rmtree(hub.folder)
    checkpoint(hub.folder, width=1024, layers=4)

    def interrupt(stage, done, total):
        if stage == "quantize" and done > 0.5 * total:
            raise KeyboardInterrupt

    monkeypatch.setattr("meshd.models.quantize.writer._SAVE_PROGRESS_BYTES", 1)
    monkeypatch.setattr("meshd.models.quantize.writer._MAX_THREADS", 1)
    file = hub.folder / "model.safetensors"
    hub.flips = [(file.name, min(tensor.start for tensor in read_header(file)))]
    with pytest.raises(KeyboardInterrupt):
        pull("org/name", store, PullOptions(quantize="Q8_0"), hooks=PullHooks(progress=interrupt))
    with pytest.raises(LocalError, match="arrived corrupted"):
        pull("org/name", store, PullOptions(quantize="Q8_0"))
    assert pull("org/name", store, PullOptions(quantize="Q8_0")).spec.digest == digest_of(hub.folder, "Q8_0")


@pytest.mark.slow
def test_a_damaged_download_is_thrown_away(hub, store, monkeypatch):
    monkeypatch.setattr("meshd.models.quantize.writer._SAVE_PROGRESS_BYTES", 1)
    file = hub.folder / "model-00002-of-00002.safetensors"
    hub.rot = file.name
    with pytest.raises(LocalError, match="arrived corrupted"):
        pull("org/name", store, PullOptions(quantize="Q4_K_M"))
    hub.rot = ""
    assert pull("org/name", store, PullOptions(quantize="Q4_K_M")).spec.digest == digest_of(hub.folder)


def test_weights_that_are_not_finite_are_refused(hub, store):
    with (hub.folder / "model-00002-of-00002.safetensors").open("r+b") as file:
        file.seek(-2, os.SEEK_END)
        file.write(b"\xc0\x7f")
    with pytest.raises(ModelRefused, match=r"'model\.norm\.weight' has values that are not finite"):
        pull(str(hub.folder), store, PullOptions(quantize="Q8_0"))


@pytest.mark.parametrize("from_hub", [True, False])
def test_a_damaged_tensor_is_made_again(hub, store, from_hub):
    model = pull("org/name" if from_hub else str(hub.folder), store, PullOptions(quantize="Q4_K_M"))
    tensor = model.open().checkpoint.tensors["blk.1.attn_q.weight"]
    flip(model.path / tensor.file, tensor.start + 5)
    repair_from_source(model.path, [tensor.name])
    assert verify_shard(model.path, model.spec.whole)


@pytest.mark.slow
def test_layers_that_no_neighbour_has_are_made_alone(hub, store, tmp_path):
    whole = pull("org/name", store, PullOptions(quantize="Q4_K_M"))
    held = pull(whole.name, met(whole, tmp_path / "device"), PullOptions(layers=LayerRange(1, 3)), quantised=True)
    assert held.open().held() == (LayerRange(1, 3),)
    assert verify_shard(held.path, LayerRange(1, 3))


@pytest.mark.parametrize(("published", "said"), [(False, "has no GGUF"), (True, "org/name-GGUF:Q4_K_M is unavailable")])
def test_a_short_name_without_a_gguf_is_quantised_and_says_so(hub, store, monkeypatch, published, said):
    monkeypatch.setattr(catalog, "CATALOG", (replace(CATALOG[0], repository="org/name", published=published),))
    warnings, sizes = [], []
    model = pull(
        BUILT_IN,
        store,
        hooks=PullHooks(warn=warnings.append, accept=lambda *facts: sizes.append(facts)),
        quantised=True,
    )
    assert (model.name, store.get(BUILT_IN)) == ("org/name:Q4_K_M", model)
    assert said in warnings[0]
    assert sizes == [(True, sum(tensor.size_bytes for tensor in model.open().checkpoint.tensors.values()))]
    hub.asked.clear()
    assert pull(BUILT_IN, store, quantised=True) == model
    assert not hub.asked


def test_a_dtype_selects_the_checkpoint_of_a_short_name_which_then_stays(hub, store, monkeypatch):
    monkeypatch.setattr(catalog, "CATALOG", (replace(CATALOG[0], repository="org/name"),))
    model = pull(f"{BUILT_IN}@bf16", store, quantised=True)
    assert (model.name, model.spec.dtype) == (BUILT_IN, "bf16")
    assert pull(BUILT_IN, store, quantised=True) == model


@pytest.mark.parametrize(
    ("name", "mixture", "cause"), [("a/b", "IQ1_S", "one of Q2_K"), ("a/b:Q8_0", "Q4_0", "already")]
)
def test_wrong_usage_is_named(store, name, mixture, cause):
    with pytest.raises(UsageError, match=cause):
        pull(name, store, PullOptions(quantize=mixture))


@pytest.mark.slow
def test_the_command_quantises_a_folder_under_a_name(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("meshd.cli.pulling.pull.can_record", lambda _: False)
    flags = ["--quantize", "Q8_0", "--name", "mine", "--state-dir", str(tmp_path), "--json"]
    assert run(["pull", str(checkpoint(tmp_path / "m")), *flags]) == 0
    said = json.loads(capsys.readouterr().out)
    assert (said["name"], said["format"], said["quantization"]) == ("mine", "gguf", "Q8_0")
