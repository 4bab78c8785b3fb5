"""Tokenizers of folders that have no tokenizer.json."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

from meshd.errors import ModelRefused
from meshd.inference.text.worker.tokenizer import open_text
from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage.store import ModelStore
from meshd.models.tokenizer.tokenizer_json import tokenizer_json
from tests.models.checkpoints import CONFIG, write_model
from tests.models.tokenizer.legacy_files import sentencepiece

TEXT = "I'LL pay 12345 dollars, don't:  x=7\n\n é"


def write_vocab(folder: Path, text: str = TEXT, **config: str) -> Path:
    """``vocab.json`` and ``merges.txt`` as older tokenizers saved them, with a token that was added later."""
    trained = Tokenizer(models.BPE())
    trained.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = trainers.BpeTrainer(
        vocab_size=400, initial_alphabet=pre_tokenizers.ByteLevel.alphabet(), show_progress=False, max_token_length=6
    )
    trained.train_from_iterator([text] * 3, trainer)
    folder.mkdir(parents=True, exist_ok=True)
    trained.model.save(str(folder))
    size = trained.get_vocab_size()
    (folder / "added_tokens.json").write_text(json.dumps({"<|im_end|>": size + 1, "<|im_start|>": size}))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "<|im_end|>", **config}))
    return folder


@pytest.mark.torch
@pytest.mark.parametrize("kind", ["GPT2Tokenizer", "Qwen2Tokenizer"])
def test_vocab_and_merges_give_the_ids_of_transformers(tmp_path: Path, kind: str) -> None:
    transformers = pytest.importorskip("transformers")
    folder = write_vocab(tmp_path / "m", tokenizer_class=kind)
    theirs = getattr(transformers, kind)(
        vocab=str(folder / "vocab.json"),
        merges=str(folder / "merges.txt"),
        unk_token=None,
        eos_token=None,
        pad_token=None,
    )
    assert Tokenizer.from_str(tokenizer_json(folder)).encode(TEXT).ids == theirs(TEXT).input_ids
    size = len(json.loads((folder / "vocab.json").read_text()))
    assert Tokenizer.from_str(tokenizer_json(folder)).encode("<|im_end|>").ids == [size + 1]


def test_a_vocabulary_without_joined_digits_has_them_cut_apart(tmp_path: Path) -> None:
    """SmolLM's tokenizers are saved as GPT-2's, and cut ``"  7"`` after both spaces."""
    folder = write_vocab(tmp_path / "m", text="    ", tokenizer_class="GPT2Tokenizer")
    assert Tokenizer.from_str(tokenizer_json(folder)).encode("a  7").tokens == ["a", "\u0120\u0120", "7"]


def test_a_stored_model_of_vocab_and_merges_chats_and_keeps_its_digest(tmp_path: Path) -> None:
    store = ModelStore.under(tmp_path / "state")
    folder = write_model(tmp_path / "m", config={**CONFIG, "model_type": "qwen2"})
    (folder / "tokenizer.json").unlink()
    write_vocab(folder, chat_template="{% for m in messages %}{{ m.content }}{% endfor %}")
    warnings: list[str] = []
    model = pull(str(folder), store, hooks=PullHooks(warn=warnings.append))
    assert not warnings
    assert not (model.path / "tokenizer.json").exists()  # a file more would be another digest
    text = open_text(model.path)
    assert text.decode(text.chat([{"role": "user", "content": TEXT}])) == TEXT


def test_a_tokenizer_whose_pieces_are_not_known_is_refused(tmp_path: Path) -> None:
    folder = write_vocab(tmp_path / "m", tokenizer_class="KlingonTokenizer")
    with pytest.raises(ModelRefused, match=r"a KlingonTokenizer without tokenizer\.json"):
        tokenizer_json(folder)
    (folder / "vocab.json").write_text(json.dumps({"a": 0, "b": 5}))
    with pytest.raises(ModelRefused, match="not a vocabulary of byte-level BPE"):
        tokenizer_json(folder)


# --- SentencePiece ----------------------------------------------------------------------------------------------------


def test_a_sentencepiece_model_is_stored_as_a_tokenizer(tmp_path: Path) -> None:
    store = ModelStore.under(tmp_path / "state")
    folder = write_model(tmp_path / "m")
    (folder / "tokenizer.json").unlink()
    (folder / "tokenizer.model").write_bytes(sentencepiece())
    model = pull(str(folder), store)
    assert not (model.path / "tokenizer.model").exists()
    fast = Tokenizer.from_file(str(model.path / "tokenizer.json"))
    assert fast.encode("abc\nb").tokens == ["<s>", "\u2581abc", "<0x0A>", "b"]
    text = open_text(model.path)
    assert text.decode(text.encode("a bc")) == "a bc"
    (folder / "tokenizer.model").write_bytes(sentencepiece(prefix=False))
    assert Tokenizer.from_str(tokenizer_json(folder)).encode("abc", add_special_tokens=False).tokens == ["abc"]


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (sentencepiece(kind=1), "of another kind than BPE"),
        (b"IQ== 0\nIg== 1\n", "is not a SentencePiece model"),
        (sentencepiece()[:-1], "is not a SentencePiece model"),
        (b"\xff" * 30, "is not a SentencePiece model"),
    ],
)
def test_other_tokenizer_models_are_refused(tmp_path: Path, content: bytes, why: str) -> None:
    (tmp_path / "tokenizer.model").write_bytes(content)
    with pytest.raises(ModelRefused, match=why):
        tokenizer_json(tmp_path)
