"""The built-in model as it lies in the store after ``meshd pull smollm2-135m@bf16``."""

from __future__ import annotations

from pathlib import Path

import pytest

from meshd.models.storage.store import ModelStore, StoredModel
from tests.models.verified import verify_shard

pytestmark = pytest.mark.model

CAPITAL = [504, 3575, 282, 4649, 314]  # "The capital of France is"
PARIS = 7042


@pytest.fixture(scope="module")
def store(smollm2_store: Path) -> ModelStore:
    return ModelStore(smollm2_store)


@pytest.fixture(scope="module")
def model(store: ModelStore) -> StoredModel:
    return store.get("smollm2-135m")


def test_the_identity_of_smollm2_is_the_same_on_every_device(model: StoredModel) -> None:
    """Should a digest change, rooms of two versions would split in two. A store of the released version keeps its model."""
    digests = {"hub": "ff41380e4a6e2d92fc2e5aa2beec7a09", "builtin": "4ac6690251761afc0b6686d19c8dfea9"}
    assert model.spec.digest == digests[model.manifest.source.partition(":")[0]]


def test_the_spec_of_smollm2_is_read_from_its_files(store: ModelStore, model: StoredModel) -> None:
    spec = model.spec
    assert (spec.num_layers, spec.hidden_size, spec.vocab_size, spec.context) == (30, 576, 49152, 8192)
    assert (spec.dtype, spec.tied, spec.eos_ids, spec.bos_id) == ("bf16", True, (2,), 1)
    assert spec.kv_bytes_per_token_layer == 2 * 3 * 64 * 2
    assert spec.weight_bytes(spec.whole) == sum(t.size_bytes for t in verify_shard(model.path, spec.whole))


def test_the_tokenizer_of_smollm2_gives_the_known_ids(model: StoredModel) -> None:
    tokenizers = pytest.importorskip("tokenizers")
    tokenizer = tokenizers.Tokenizer.from_file(str(model.path / "tokenizer.json"))
    assert tokenizer.encode("The capital of France is").ids == CAPITAL
    assert tokenizer.encode("<|im_end|>").ids == [2]
    assert [tokenizer.decode([token]) for token in tokenizer.encode("x2025").ids] == ["x", "2", "0", "2", "5"]
    for text in (" two  spaces", "naïve 你好 👍\n\ttab", "a\r\n b"):
        assert tokenizer.decode(tokenizer.encode(text).ids) == text


@pytest.mark.torch
def test_transformers_understands_it(model: StoredModel) -> None:
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    tokenizer = transformers.AutoTokenizer.from_pretrained(model.path)
    assert tokenizer("The capital of France is").input_ids == CAPITAL
    assert tokenizer.eos_token_id == 2
    loaded = transformers.AutoModelForCausalLM.from_pretrained(model.path)
    assert loaded.dtype == torch.bfloat16
    with torch.no_grad():
        logits = loaded(torch.tensor([CAPITAL])).logits[0, -1]
    assert int(logits.argmax()) == PARIS
