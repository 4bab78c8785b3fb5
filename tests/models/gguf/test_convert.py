from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from meshd.errors import ModelRefused
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.checkpoint import read_header
from meshd.models.formats.spec import open_folder, read_spec
from meshd.models.gguf.convert import convert_gguf
from meshd.models.gguf.tokenizer import adds_begin_token, tokenizer_files
from meshd.models.storage.store import ModelStore
from tests.models.gguf.parts import PIECES, split

gguf = pytest.importorskip("gguf")
np = pytest.importorskip("numpy")

HIDDEN, HEADS, KV_HEADS, VOCAB, LAYERS = 32, 4, 2, 8, 2
TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>", "a", "b", "ab", "Ġ", "Ċ"]


def permuted(weight: Any, heads: int) -> Any:
    """What llama.cpp's converter does to the rows of q and k."""
    return (
        weight.reshape(heads, 2, weight.shape[0] // heads // 2, *weight.shape[1:]).swapaxes(1, 2).reshape(weight.shape)
    )


def matrices(rng: Any) -> dict[str, Any]:
    found = {"token_embd.weight": (VOCAB, HIDDEN), "output_norm.weight": (HIDDEN,)}
    for layer in range(LAYERS):
        found[f"blk.{layer}.attn_norm.weight"] = (HIDDEN,)
        found[f"blk.{layer}.attn_q.weight"] = (HIDDEN, HIDDEN)
        found[f"blk.{layer}.attn_k.weight"] = (KV_HEADS * HIDDEN // HEADS, HIDDEN)
        found[f"blk.{layer}.ffn_down.weight"] = (HIDDEN, 64)
    return {name: rng.standard_normal(shape).astype(np.float32) for name, shape in found.items()}


def write_gguf(
    path: Path,
    tensors: dict[str, Any],
    architecture: str = "llama",
    change: Callable[[Any], None] = lambda _: None,
    pre: str = "smollm",
) -> Path:
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_block_count(LAYERS)
    writer.add_context_length(64)
    writer.add_embedding_length(HIDDEN)
    writer.add_feed_forward_length(64)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(KV_HEADS)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre)
    writer.add_token_list(TOKENS)
    writer.add_token_types([3, 3, 3, 1, 1, 1, 1, 1])
    writer.add_token_merges(["a b"])
    writer.add_bos_token_id(1)
    writer.add_eos_token_id(2)
    writer.add_chat_template("{{ messages }}")
    change(writer)
    for name, values in tensors.items():
        writer.add_tensor(name, values)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def converted(source: Path, target: Path) -> dict[str, Any]:
    """The bf16 tensors of a conversion, as float32."""
    target.mkdir()
    convert_gguf(source, target)
    data = (target / "model.safetensors").read_bytes()
    found = {}
    for tensor in read_header(target / "model.safetensors"):
        bits = np.frombuffer(data[tensor.start : tensor.end], dtype="<u2").astype(np.uint32) << 16
        found[tensor.name] = bits.view(np.float32).reshape(tensor.shape)
    return found


def test_rotary_rows_are_put_back_for_llama_only(tmp_path: Path) -> None:
    tensors = matrices(np.random.default_rng(1))
    q, k = "blk.0.attn_q.weight", "blk.0.attn_k.weight"
    stored = tensors | {q: permuted(tensors[q], HEADS), k: permuted(tensors[k], KV_HEADS)}
    llama = converted(write_gguf(tmp_path / "l.gguf", stored), tmp_path / "llama")
    qwen = converted(write_gguf(tmp_path / "q.gguf", tensors, "qwen2", pre="qwen2"), tmp_path / "qwen")
    for found in (llama, qwen):
        for name, original in (("q_proj", tensors[q]), ("k_proj", tensors[k])):
            np.testing.assert_allclose(found[f"model.layers.0.self_attn.{name}.weight"], original, rtol=2**-8)


def test_values_are_rounded_to_the_nearest_even(tmp_path: Path) -> None:
    tensors = matrices(np.random.default_rng(1))
    tensors["output_norm.weight"][:3] = [1 + 2**-8, 1 + 3 * 2**-8, 1 + 2**-8 + 2**-20]
    norm = converted(write_gguf(tmp_path / "x.gguf", tensors), tmp_path / "m")["model.norm.weight"]
    assert norm[:3].tolist() == [1.0, 1 + 2**-6, 1 + 2**-7]


def test_the_folder_is_a_model(tmp_path: Path) -> None:
    source = write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)))
    converted(source, tmp_path / "m")
    spec = read_spec(open_folder(tmp_path / "m"), "m", "d")
    assert (spec.num_layers, spec.hidden_size, spec.vocab_size, spec.context) == (LAYERS, HIDDEN, VOCAB, 64)
    assert (spec.tied, spec.eos_ids, spec.bos_id) == (True, (2,), 1)
    config = json.loads((tmp_path / "m/config.json").read_text())
    assert config["rms_norm_eps"] == 1e-5
    assert json.loads((tmp_path / "m/tokenizer_config.json").read_text())["chat_template"] == "{{ messages }}"
    tokenizers = pytest.importorskip("tokenizers")
    tokenizer = tokenizers.Tokenizer.from_file(str(tmp_path / "m/tokenizer.json"))
    assert tokenizer.encode("ab a<|im_end|>\n").ids == [5, 6, 3, 2, 7]


def test_the_bytes_are_the_same_each_time(tmp_path: Path) -> None:
    source = write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)))
    digests = []
    for name in ("one", "two"):
        converted(source, tmp_path / name)
        files = sorted((tmp_path / name).iterdir())
        digests.append([(file.name, hashlib.sha256(file.read_bytes()).hexdigest()) for file in files])
    assert digests[0] == digests[1]
    assert len(digests[0]) == 5


def test_a_begin_token_is_added_where_the_gguf_says_so(tmp_path: Path) -> None:
    tokenizers = pytest.importorskip("tokenizers")
    tensors = matrices(np.random.default_rng(1))
    converted(write_gguf(tmp_path / "x.gguf", tensors, change=lambda w: w.add_add_bos_token(True)), tmp_path / "m")
    tokenizer = tokenizers.Tokenizer.from_file(str(tmp_path / "m/tokenizer.json"))
    assert tokenizer.encode("a").ids == [1, 3]
    assert tokenizer.encode("a", add_special_tokens=False).ids == [3]


def sentencepiece(writer: Any, *, prefix: bool = True) -> None:
    writer.kv_data[0].pop("tokenizer.ggml.pre")
    writer.kv_data[0].pop("tokenizer.ggml.merges")
    for key in ("model", "tokens", "token_type"):
        writer.kv_data[0].pop(f"tokenizer.ggml.{key}")
    writer.add_tokenizer_model("llama")
    writer.add_token_list(list(PIECES))
    writer.add_token_scores(list(PIECES.values()))
    writer.add_token_types([2, 3, 3, 6, *[1] * (len(PIECES) - 4)])
    writer.add_add_space_prefix(prefix)


def test_a_sentencepiece_tokenizer_merges_by_score(tmp_path: Path) -> None:
    tokenizers = pytest.importorskip("tokenizers")
    tensors = matrices(np.random.default_rng(1)) | {"token_embd.weight": np.ones((len(PIECES), HIDDEN), np.float32)}
    converted(write_gguf(tmp_path / "x.gguf", tensors, change=sentencepiece), tmp_path / "m")
    tokenizer = tokenizers.Tokenizer.from_file(str(tmp_path / "m/tokenizer.json"))
    assert tokenizer.encode("abc\nb").tokens == ["<s>", "\u2581abc", "<0x0A>", "b"]
    assert tokenizer.encode("abc</s>", add_special_tokens=False).tokens == ["\u2581abc", "</s>"]
    assert tokenizer.decode(tokenizer.encode("a bc\n abc").ids) == "a bc\n abc"
    converted(write_gguf(tmp_path / "y.gguf", tensors, change=lambda w: sentencepiece(w, prefix=False)), tmp_path / "n")
    tokenizer = tokenizers.Tokenizer.from_file(str(tmp_path / "n/tokenizer.json"))
    assert tokenizer.encode("abc", add_special_tokens=False).tokens == ["abc"]


def test_a_gguf_without_a_tokenizer_is_a_model_without_one(tmp_path: Path) -> None:
    def drop(writer: Any) -> None:
        writer.kv_data[0].pop("tokenizer.ggml.model")

    source = write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)), change=drop)
    converted(source, tmp_path / "m")
    assert not (tmp_path / "m/tokenizer.json").exists()
    happened: list[str] = []
    pull(
        str(source),
        ModelStore.under(tmp_path / "s"),
        hooks=PullHooks(progress=lambda stage, *_: happened.append(stage), warn=happened.append),
    )
    assert "token ids only" in happened[0]
    assert "convert" in happened[1:]
    assert read_spec(open_folder(tmp_path / "m"), "m", "d").eos_ids == (2,)


@pytest.mark.parametrize(
    ("architecture", "pre", "change", "said"),
    [
        ("mamba", "smollm", lambda _: None, "architecture 'mamba'"),
        ("llama", "klingon", lambda _: None, "pre-tokenizer 'klingon'"),
        ("llama", "smollm", lambda w: w.add_expert_count(8), "experts"),
        ("llama", "smollm", lambda w: w.add_rope_scaling_type(gguf.RopeScalingType.YARN), "rope scaling 'yarn'"),
        ("llama", "smollm", lambda w: w.add_tensor("rope_freqs.weight", np.arange(4, dtype=np.float32)), "rope_freqs"),
        ("llama", "smollm", lambda w: w.add_tensor("output.weight", np.ones(4, np.int32)), "type I32"),
        ("llama", "smollm", lambda w: w.add_tensor("blk.0.odd.weight", np.ones(4, np.float32)), "'blk.0.odd.weight'"),
        ("llama", "smollm", lambda w: w.add_tensor("output.weight", np.full(4, np.nan, np.float32)), "not finite"),
    ],
)
def test_what_would_answer_wrongly_is_refused(
    tmp_path: Path, architecture: str, pre: str, change: Callable[[Any], None], said: str
) -> None:
    source = write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)), architecture, change, pre)
    (tmp_path / "m").mkdir()
    with pytest.raises(ModelRefused, match="GGUF") as refused:
        convert_gguf(source, tmp_path / "m")
    assert said in refused.value.message


@pytest.mark.parametrize("length", [0, 3, 24, 500])
def test_a_file_that_is_no_gguf_is_refused(tmp_path: Path, length: int) -> None:
    source = write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)))
    broken = tmp_path / "broken.gguf"
    broken.write_bytes(source.read_bytes()[:length])
    (tmp_path / "m").mkdir()
    with pytest.raises(ModelRefused, match=r"broken\.gguf is not a readable GGUF"):
        convert_gguf(broken, tmp_path / "m")


# --- Llama 3 ----------------------------------------------------------------------------------------------------------


@pytest.mark.torch
@pytest.mark.parametrize(("theta", "factor", "context"), [(500000.0, 8.0, 8192), (10000.0, 32.0, 1024)])
def test_the_frequencies_of_llama_3_are_those_of_its_config(
    tmp_path: Path, theta: float, factor: float, context: int
) -> None:
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

    head_dim = 64
    scaling = {
        "rope_type": "llama3",
        "factor": factor,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": context,
    }
    wanted = transformers.LlamaConfig(
        head_dim=head_dim, rope_theta=theta, rope_scaling=scaling, max_position_embeddings=16 * context
    )
    frequencies, _ = ROPE_INIT_FUNCTIONS["llama3"](wanted, "cpu")
    plain = 1 / theta ** (torch.arange(0, head_dim, 2).float() / head_dim)  # llama.cpp divides these by the tensor

    def change(writer: Any) -> None:
        writer.add_rope_freq_base(theta)
        writer.add_key_length(head_dim)
        writer.add_tensor("rope_freqs.weight", (plain / frequencies).numpy())

    converted(write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)), change=change), tmp_path / "m")
    config = transformers.LlamaConfig.from_pretrained(tmp_path / "m")
    torch.testing.assert_close(ROPE_INIT_FUNCTIONS["llama3"](config, "cpu")[0], frequencies)


def test_factors_that_change_nothing_are_left_out(tmp_path: Path) -> None:
    def change(writer: Any) -> None:
        writer.add_tensor("rope_freqs.weight", np.ones(4, np.float32))

    converted(write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)), change=change), tmp_path / "m")
    assert "rope_scaling" not in json.loads((tmp_path / "m/config.json").read_text())


# --- pre-tokenizers ---------------------------------------------------------------------------------------------------

SAMPLE = "I'LL pay 12345, don't: $7//\n\n  é你"
LETTERS = ["<s>", *(chr(code) for code in (*range(33, 127), *range(161, 173), *range(174, 512)))]


def pieces(pre: str | None, text: str) -> list[str]:
    """How the pre-tokenizer of that name cuts a text."""
    tokenizers = pytest.importorskip("tokenizers")
    named = {"tokenizer.ggml.pre": pre} if pre else {}
    files = tokenizer_files(
        {
            "tokenizer.ggml.model": "gpt2",
            "tokenizer.ggml.tokens": LETTERS,
            "tokenizer.ggml.merges": [],
            "tokenizer.ggml.bos_token_id": 0,
            **named,
        }
    )
    assert files is not None
    tokenizer = tokenizers.Tokenizer.from_str(json.dumps(files[0]))
    return [text[start:end] for _, (start, end) in tokenizer.pre_tokenizer.pre_tokenize_str(text)]


@pytest.mark.parametrize(
    ("names", "cut"),
    [
        ((None, "default"), "I|'|LL| pay| |123|45|,| don|'|t|:| |$|7|//|\n\n | é你"),
        (("gpt-2", "exaone4"), "I|'|LL| pay| 12345|,| don|'t|:| $|7|//|\n\n | é你"),
        (("smollm", "refact", "command-r"), "I|'|LL| pay| |1|2|3|4|5|,| don|'t|:| $|7|//|\n\n | é你"),
        (("qwen2", "deepseek-r1-qwen", "qwen35"), "I|'LL| pay| |1|2|3|4|5|,| don|'t|:| $|7|//\n\n| | é你"),
        (("llama-bpe", "llama3", "llama-v3", "dbrx", "glm4"), "I|'LL| pay| |123|45|,| don|'t|:| $|7|//\n\n| | é你"),
        (("gpt-4o",), "I'LL| pay| |123|45|,| don't|:| $|7|//\n\n| | é你"),
        (("tekken",), "I|'LL| pay| |1|2|3|4|5|,| don|'t|:| $|7|//\n\n| | é你"),
        (("seed-coder",), "I|'LL| pay| |1|2|3|4|5|,| don|'t|:| $|7|//|\n\n| | é你"),
        (("deepseek-coder",), "I|'|LL| pay| |1|2|3|4|5|,| don|'|t|:| $|7|//|\n|\n| | é|你"),
    ],
)
def test_each_name_of_a_pre_tokenizer_cuts_as_in_llama_cpp(names: tuple[str | None, ...], cut: str) -> None:
    """The cuts are those of ``llama-tokenize``."""
    for name in names:
        assert "|".join(pieces(name, SAMPLE)) == cut, name


@pytest.mark.parametrize(
    ("model", "pre", "said", "added"),
    [
        ("gpt2", "llama-bpe", None, True),
        ("gpt2", "llama-v3", None, True),
        ("gpt2", "tekken", None, True),
        ("gpt2", "llama-bpe", False, False),
        ("gpt2", "qwen2", None, False),
        ("gpt2", None, None, False),
        ("gpt2", "smollm", True, True),
        ("llama", None, None, True),
        ("llama", None, False, False),
    ],
)
def test_the_begin_token_is_added_as_in_llama_cpp(model: str, pre: str | None, said: bool | None, added: bool) -> None:
    metadata = {"tokenizer.ggml.model": model, "tokenizer.ggml.pre": pre, "tokenizer.ggml.add_bos_token": said}
    assert adds_begin_token({key: value for key, value in metadata.items() if value is not None}) is added


def test_a_llama_3_file_without_add_bos_token_begins_with_the_begin_token(tmp_path: Path) -> None:
    tokenizers = pytest.importorskip("tokenizers")
    converted(write_gguf(tmp_path / "x.gguf", matrices(np.random.default_rng(1)), pre="llama-bpe"), tmp_path / "m")
    assert tokenizers.Tokenizer.from_file(str(tmp_path / "m/tokenizer.json")).encode("ab").ids == [1, 5]
    assert json.loads((tmp_path / "m/tokenizer_config.json").read_text())["add_bos_token"] is True


# --- split files ------------------------------------------------------------------------------------------------------


@pytest.fixture
def whole(tmp_path: Path) -> Path:
    """A model whose head is its last tensor: without its last part it would look like one with a tied head."""
    tensors = matrices(np.random.default_rng(1)) | {"output.weight": np.ones((VOCAB, HIDDEN), np.float32)}
    return write_gguf(tmp_path / "big.gguf", tensors)


def test_a_split_file_is_the_model_that_it_was(tmp_path: Path, whole: Path) -> None:
    wanted = converted(whole, tmp_path / "whole")
    for each in (1, 4, len(wanted) - 1):
        parts = split(whole, tmp_path / f"by {each}", each)
        for number, given in enumerate((parts[0], parts[-1])):
            converted(given, tmp_path / f"{each}-{number}")
            for file in (tmp_path / "whole").iterdir():
                assert (tmp_path / f"{each}-{number}" / file.name).read_bytes() == file.read_bytes()


def test_a_split_file_that_is_not_whole_is_refused_before_anything_is_read(tmp_path: Path, whole: Path) -> None:
    parts = split(whole, tmp_path / "parts", 3)
    parts[-1].rename(tmp_path / "elsewhere.gguf")
    parts[0].write_bytes(b"not even read")
    (tmp_path / "m").mkdir()
    with pytest.raises(ModelRefused, match=f"{parts[-1].name} must be in the same folder"):
        convert_gguf(parts[0], tmp_path / "m")
    with pytest.raises(ModelRefused, match=r"elsewhere\.gguf is part 4 of 4 of a split GGUF"):
        convert_gguf(tmp_path / "elsewhere.gguf", tmp_path / "m")
    assert not any((tmp_path / "m").iterdir())


def test_parts_in_the_wrong_places_are_refused(tmp_path: Path, whole: Path) -> None:
    first, second, *_ = split(whole, tmp_path / "parts", 3)
    second.write_bytes(first.read_bytes())
    (tmp_path / "m").mkdir()
    with pytest.raises(ModelRefused, match="is part 1 of 4"):
        convert_gguf(first, tmp_path / "m")
