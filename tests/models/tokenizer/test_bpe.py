"""The lean loader gives the tokenizer that the library's own gives."""

import json

import pytest
from tokenizers import Tokenizer

from meshd.models.tokenizer import bpe
from meshd.models.tokenizer.bpe import load_tokenizer
from tests.inference.text.tokenizers_on_disk import byte_level, spaced


def as_lines(model):
    model["merges"] = ["#version: 0.2", *map(" ".join, model["merges"])]


def with_options(model):
    model.update(ignore_merges=True, fuse_unk=True, byte_fallback=True, end_of_word_suffix="", unheard_of=1)


def without_type(model):
    del model["type"]


@pytest.mark.parametrize("write", [byte_level, spaced])
@pytest.mark.parametrize("change", [len, as_lines, with_options, without_type])
@pytest.mark.parametrize("added", ["<late>", "a"])
def test_it_saves_the_same_file(tmp_path, write, change, added):
    document = json.loads((write(tmp_path) / "tokenizer.json").read_bytes())
    change(document["model"])
    document["added_tokens"].append({**document["added_tokens"][0], "id": 9999, "content": added})
    text = json.dumps(document, indent=1)
    assert load_tokenizer(text.encode()).to_str() == Tokenizer.from_str(text).to_str()


@pytest.mark.parametrize("merge", [["unheard", "of"], "a b c", ["a"], 7])
def test_a_wrong_merge_is_refused(tmp_path, merge):
    document = json.loads((byte_level(tmp_path) / "tokenizer.json").read_bytes())
    document["model"]["merges"].append(merge)
    with pytest.raises(Exception, match=r"(?i)vocabulary|merges|expected"):
        load_tokenizer(json.dumps(document).encode())


@pytest.mark.parametrize("change", [len, as_lines])
@pytest.mark.parametrize("parts", [[], ["],", '"],["', '",', ",", "\\", "]," * 99]])
def test_tokens_that_look_like_json_do_not_end_a_batch(monkeypatch, change, parts):
    monkeypatch.setattr(bpe, "_BATCH_BYTES", 1)
    merges = [[left, right] for left in parts for right in parts]
    tokens = sorted({*parts, *map("".join, merges)})
    model = {"type": "BPE", "vocab": {token: at for at, token in enumerate(tokens)}, "merges": merges}
    change(model)
    text = json.dumps({"model": model})
    assert load_tokenizer(text.encode()).to_str() == Tokenizer.from_str(text).to_str()
