"""Files that their makers tested with llama.cpp only chat here as they do there, and keep their digest."""

from __future__ import annotations

import struct

import pytest

from meshd.errors import ModelRefused
from meshd.inference.text.trial import try_chat
from meshd.inference.text.worker.tokenizer import TextModel, open_text
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.manifest import read_manifest
from meshd.models.gguf.reader import open_gguf
from meshd.models.storage.shard import read_metadata_files
from meshd.models.storage.store import ModelStore
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.gguf.changed_files import QUESTION, changed_gguf
from tests.models.tiny_gguf import TOKENS

TOOL_USE = "{{ tools | tojson }}" + CHATML
BEGIN, END = TOKENS.index("<|im_start|>"), TOKENS.index("<|im_end|>")


def pulled(tmp_path, *, quantised=True, **keys):
    return pull(str(changed_gguf(tmp_path / "m.gguf", **keys)), ModelStore.under(tmp_path), quantised=quantised)


@pytest.mark.parametrize("quantised", [True, False])
@pytest.mark.parametrize(("written", "adds", "count"), [("", True, 1), ("{{ bos_token }}", True, 1), ("", False, 0)])
def test_a_chat_has_one_begin_token_if_the_file_asks_for_it(tmp_path, quantised, written, adds, count):
    template = written + "{{ messages[0].content }}"
    model = TextModel(pulled(tmp_path, quantised=quantised, chat_template=template, add_bos_token=adds).path)
    assert model.chat(QUESTION) == [BEGIN] * count + model.encode("the")[count:]


def test_an_end_token_is_one_token_whatever_its_type(tmp_path):
    types = [1 if at == END else 3 if at < 3 else 1 for at in range(len(TOKENS))]
    model = TextModel(pulled(tmp_path, token_type=types, eos_token_id=0).path)
    assert model.chat(QUESTION).count(END) == 1
    assert END in model.eos_ids
    assert END not in model.encode("<|im_end|>")


@pytest.mark.parametrize("template", [None, "chatml"])
def test_a_file_without_a_template_speaks_chatml(tmp_path, template):
    model = TextModel(pulled(tmp_path, chat_template=template).path)
    assert model.chat(QUESTION) == model.encode(
        "<|im_start|>user\nthe<|im_end|>\n<|im_start|>assistant\n", special=True
    )
    assert ("ChatML" in model.find_facts().warning) == (template is None)


def test_the_template_for_tools_is_used_and_reaches_neighbours(tmp_path):
    stored, neighbour = pulled(tmp_path, tool_use=TOOL_USE), tmp_path / "neighbour"
    neighbour.mkdir()
    for name, content in read_metadata_files(stored).items():
        (neighbour / name).write_bytes(content)
    model = TextModel(neighbour)
    assert model.decode(model.chat(QUESTION, {"tools": [{"a": 1}]})).startswith('[{"a": 1}]user')
    assert model.decode(model.chat(QUESTION)).startswith("user")


@pytest.mark.parametrize(
    ("quantised", "digest"), [(True, "bb92c6be38e617913fd22e9f8433e070"), (False, "379daf7bd508cabb4087c56b3461481b")]
)
def test_a_file_keeps_the_digest_that_released_versions_give_it(tmp_path, quantised, digest):
    keys = {"tool_use": TOOL_USE, "suppress_tokens": [5], "add_bos_token": True, "token_type": [1] * len(TOKENS)}
    assert read_manifest(pulled(tmp_path, quantised=quantised, **keys).path).spec.digest == digest


@pytest.mark.parametrize(
    "keys", [{"padding_token_id": 2**32 - 1}, {"eos_token_id": 9999}, {"bos_token_id": 9999}, {"name": b"caf\xe9"}]
)
def test_a_key_that_no_answer_needs_refuses_no_file(tmp_path, keys):
    model = TextModel(pulled(tmp_path, **keys).path)
    assert END in model.eos_ids
    assert model.decode(model.chat(QUESTION)) == "user\nthe\nassistant\n"


def test_a_huge_array_is_refused_before_it_is_read(tmp_path):
    head = struct.pack("<4sIQQQ1sIIQ", b"GGUF", 3, 0, 1, 1, b"k", 9, 0, 200 << 20)
    with (tmp_path / "m.gguf").open("wb") as file:
        file.write(head)
        file.truncate(len(head) + (200 << 20))
    with pytest.raises(ModelRefused, match=r"more than \d+ values"):
        open_gguf(tmp_path / "m.gguf")


@pytest.mark.slow
@pytest.mark.gguf
def test_a_token_that_stands_twice_is_read(tmp_path):
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    folder = pulled(tmp_path, tokens=[*TOKENS[:-1], "a"], merges=["Ġ t"]).path
    assert try_chat(folder).fault == ""
    assert open_text(folder).decode([TOKENS.index("a"), len(TOKENS) - 1]) == "aa"


def test_a_local_file_is_weighed_before_it_is_copied(tmp_path):
    store, sizes = ModelStore.under(tmp_path), []

    def accept(_gguf, size_bytes):
        sizes.append((size_bytes, list(store.names())))

    spec = pull(str(changed_gguf(tmp_path / "m.gguf")), store, hooks=PullHooks(accept=accept), quantised=True).spec
    assert sizes == [(spec.weight_bytes(spec.whole), [])]
