"""An entry reads a GGUF's vocabulary with `tokenizers`: it gives the ids that llama.cpp gives, whatever the text."""

from __future__ import annotations

import ctypes
import json
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import gguf
import pytest
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, trainers

from meshd.errors import ModelRefused
from meshd.inference.text.worker.tokenizer import TextModel, open_text
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats.manifest import read_manifest
from meshd.models.gguf.convert import write_small_files
from meshd.models.gguf.keep import kept_tokenizer
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.tokenizer import PRE_TOKENIZERS, end_tokens
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import stored, tiny_gguf

library: Any = pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
pytestmark = pytest.mark.gguf

MARKS = ["<|im_start|>", "<|im_end|>", "[INST]"]
TEXTS = [
    "Hello, world! It's 3.14 o'clock; we'LL see, they'd DON'T \u2019s",
    "  leading, trailing  and   many    spaces \t\ttabs\n\n\nlines\r\n  \r\nend  ",
    "1234567890 12 345 6789 ٣٤٥ ½ ² Ⅷ ①② 1,000,000.5 0x1F 1e-9",
    "def f(x):\n    return {'a': [1, 2], \"b\": x**2}  # ok?\n\n\tif x!=y: pass\n",
    '<div class="a-b_c">&amp; /* c */ // x\n</div> a/b/c\\d http://x.y/z?q=1&r=2#t',
    "naïve café Straße İstanbul ŒUVRE ǅ éCOLE CamelCaseWords HTTPServer snake_case",
    "Cafe\u0301 e\u0301a\u0308 \u0915\u094d\u0937\u093f \u0e01\u0e33\u0e25\u0e31\u0e07 \u05e9\u05b8\u05dc \u0645\u0631\u064b",
    "日本語のテキスト、中文字符。한국어 문장 \uff46\uff55\uff4c\uff4c\u3000\uff57",
    "👩‍👩‍👧‍👦 🇩🇪 👍🏽 ❤️ \U0001d518\U0001d52b 𐍈",
    "\u00a0nbsp\u2003em\u200bzero\u2028line\u2029para\ufeffbom\u0085nel\x0bvt\x0cff\x00\x7f\x1b[0m",
    "... !!! ??? --- === ~~~ $$$ +++ <<< >>> ||| ^^^ ``` '''\n\n--\n/\n//\n",
    *["", " ", "\n", "  ", " \n ", "a", "\u017f"],
]
_SPACES = [*" \n\r\t", "\u00a0", "\u3000", "\u2003", "\u2028", "\u0085", "\u200b", "\u1680", "\x1c"]
_OTHERS = [*"abAB01.,'/-_$\"éÉßſİǅʰª中가กำשمً½²٣Ⅷ👍🏽\U0001d518€«¿\ufffd", "'s", "'LL", "e\u0301", "\u200d", "\ufe0f"]


def mixtures(count: int) -> list[str]:
    """Texts of characters that pre-tokenizers tell apart."""
    rng = random.Random(5)
    return ["".join(rng.choice(_SPACES if rng.random() < 0.35 else _OTHERS) for _ in range(40)) for _ in range(count)]


ALL = [*TEXTS, *mixtures(60)]
MARKED = [f"{MARKS[0]}user\n{text}{MARKS[1]} x{MARKS[2]} {text[:9]}{MARKS[2]}" for text in ALL[:40]]
TURN = f"{MARKS[0]}user\n%s{MARKS[1]}\n"
TEMPLATE = "{% for message in messages %}" + TURN % "{{ message.content }}" + "{% endfor %}"


def trained(normalizer: Any, pre_tokenizer: Any, **more: Any) -> tuple[list[str], list[tuple[str, str]]]:
    """``(tokens, merges)`` that were learnt from the texts without cutting them up: wherever a pre-tokenizer cuts, ids change."""
    tokenizer = Tokenizer(models.BPE())
    if normalizer is not None:
        tokenizer.normalizer = normalizer
    if pre_tokenizer is not None:
        tokenizer.pre_tokenizer = pre_tokenizer
    tokenizer.train_from_iterator(ALL, trainers.BpeTrainer(vocab_size=9000, show_progress=False, **more))
    found = json.loads(tokenizer.to_str())["model"]
    return sorted(found["vocab"], key=found["vocab"].__getitem__), [tuple(pair) for pair in found["merges"]]


def write_vocabulary(path: Path, **keys: Any) -> Path:
    """A GGUF with a vocabulary and no tensors."""
    writer = gguf.GGUFWriter(path, "llama")
    for key, value in keys.items():
        getattr(writer, f"add_{key}")(value)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    return path


@pytest.fixture(scope="module")
def byte_level() -> tuple[list[str], list[str]]:
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    uncut = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokens, merges = trained(None, uncut, initial_alphabet=alphabet, min_frequency=1)
    return [*MARKS, *tokens], [" ".join(pair) for pair in merges]


@contextmanager
def llama_vocabulary(path: Path) -> Iterator[Any]:
    """The library's own reading of a GGUF's vocabulary."""
    from meshd.inference.llama_engine.library import start

    start()
    options = library.llama_model_default_params()
    options.vocab_only = True
    model = library.llama_model_load_from_file(os.fsencode(path), options)
    assert model, path
    yield library.llama_model_get_vocab(model)
    library.llama_model_free(model)


def llama_ids(vocabulary: Any, text: str, *, marks: bool) -> list[int]:
    """``marks``: a chat. Control tokens are read as such, and llama-server takes out a begin token that the template wrote."""
    if marks and library.llama_vocab_get_add_bos(vocabulary):
        text = text.removeprefix(library.llama_vocab_get_text(vocabulary, library.llama_vocab_bos(vocabulary)).decode())
    data = text.encode()
    ids = (ctypes.c_int32 * (len(data) + 8))()
    count = library.llama_tokenize(vocabulary, data, len(data), ids, len(ids), True, marks)
    return list(ids[:count])


def differing(source: Path, entry: TextModel, prompts: list[str]) -> list[str]:
    """Of ``prompts``, and of messages with each text, those that an entry and the library read differently."""
    with llama_vocabulary(source) as vocabulary:
        raw = [text for text in prompts if entry.encode(text) != llama_ids(vocabulary, text, marks=False)]
        chats = [entry.chat([{"role": "user", "content": text}]) for text in ALL]
        asked = [TURN % text for text in ALL]
        return raw + [
            text for text, ids in zip(asked, chats, strict=True) if ids != llama_ids(vocabulary, text, marks=True)
        ]


def entry_of(source: Path, folder: Path) -> TextModel:
    """The text side of a device that keeps the GGUF ``source``."""
    folder.mkdir()
    write_small_files(folder, {}, kept_tokenizer(open_gguf(source)), {})
    return TextModel(folder)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*PRE_TOKENIZERS, "viking", "deepseek-v3"])  # the last two only the library knows
def test_byte_level_bpe(byte_level: tuple[list[str], list[str]], tmp_path: Path, name: str) -> None:
    tokens, merges = byte_level
    source = write_vocabulary(
        tmp_path / "v.gguf",
        tokenizer_model="gpt2",
        tokenizer_pre=name,
        token_list=tokens,
        token_merges=merges,
        token_types=[3, 3, 4] + [1] * (len(tokens) - 3),
        bos_token_id=0,
        eos_token_id=1,
        chat_template=TEMPLATE,
    )
    assert differing(source, entry_of(source, tmp_path / "m"), [*ALL, *MARKED]) == []


@pytest.mark.parametrize("prefix", [True, False])
def test_sentencepiece(tmp_path: Path, prefix: bool) -> None:
    tokens, merges = trained(normalizers.Replace(" ", "\u2581"), None, limit_alphabet=40)
    joined = list(dict.fromkeys("".join(pair) for pair in merges))
    pieces = [*joined, *(token for token in tokens if token not in set(joined))]
    source = write_vocabulary(
        tmp_path / "v.gguf",
        tokenizer_model="llama",
        token_list=["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *pieces, *MARKS],
        token_scores=[0.0] * 259 + [-float(rank) for rank in range(len(pieces))] + [0.0] * 3,
        token_types=[2, 3, 3] + [6] * 256 + [1] * len(pieces) + [3, 3, 4],
        unk_token_id=0,
        bos_token_id=1,
        eos_token_id=2,
        chat_template=TEMPLATE,
        add_space_prefix=prefix,
    )
    assert differing(source, entry_of(source, tmp_path / "m"), ALL) == []


@pytest.mark.parametrize("architecture", ["llama", "gpt-oss"])
def test_a_model_as_it_is_pulled(tmp_path: Path, architecture: str) -> None:
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, template=TEMPLATE)
    stored = pull(str(source), ModelStore.under(tmp_path), quantised=True)
    assert differing(source, TextModel(stored.path), [*ALL, *MARKED]) == []


@pytest.mark.model
def test_a_vocabulary_as_large_as_they_are(smollm2: Path, tmp_path: Path) -> None:
    tokenizer = json.loads((smollm2 / "tokenizer.json").read_text())
    vocabulary, added = tokenizer["model"]["vocab"], {token["id"] for token in tokenizer["added_tokens"]}
    source = write_vocabulary(
        tmp_path / "v.gguf",
        tokenizer_model="gpt2",
        tokenizer_pre="smollm",
        token_list=sorted(vocabulary, key=vocabulary.__getitem__),
        token_merges=[" ".join(pair) for pair in tokenizer["model"]["merges"]],
        token_types=[3 if index in added else 1 for index in range(len(vocabulary))],
        bos_token_id=1,
        eos_token_id=2,
        chat_template=TEMPLATE,
    )
    assert differing(source, entry_of(source, tmp_path / "m"), [*ALL, *MARKED]) == []


def test_a_pre_tokenizer_that_only_the_library_knows_is_no_end_of_the_model(tmp_path, monkeypatch):
    source = tiny_gguf(tmp_path / "tiny.gguf", pre="viking")
    told: list[str] = []
    stored = pull(str(source), ModelStore.under(tmp_path), hooks=PullHooks(warn=told.append), quantised=True)
    assert stored.open().held() == (stored.spec.whole,)
    assert ["only llama.cpp reads" in text for text in told] == [True]
    entry = open_text(stored.path)
    assert [entry.decode(entry.encode(text)) for text in TEXTS] == TEXTS
    assert 2 in entry.encode(MARKS[1], special=True)
    assert 2 not in entry.chat([{"role": "user", "content": MARKS[1]}])
    monkeypatch.setattr("meshd.inference.engines._is_installed", lambda _package: False)
    with pytest.raises(ModelRefused, match="this node takes no requests: only llama"):
        open_text(stored.path)


@pytest.mark.parametrize(
    "marks", [["<|user|>", "<|eot_id|>", "<|eom_id|>", "<|end|>"], ["<|return|>", "<|end|>", "<|call|>", "<|start|>"]]
)
def test_answers_end_where_the_library_ends_them(byte_level, tmp_path, marks):
    tokens = [*marks, *byte_level[0]]
    source = write_vocabulary(
        tmp_path / "v.gguf",
        tokenizer_model="gpt2",
        token_list=tokens,
        token_merges=byte_level[1],
        eos_token_id=2,
        eot_token_id=0,
    )
    with llama_vocabulary(source) as vocabulary:
        ends = [index for index in range(len(tokens)) if library.llama_vocab_is_eog(vocabulary, index)]
    assert end_tokens(open_gguf(source).metadata) == ends


def test_control_tokens_of_phi_take_the_spaces_behind_them(byte_level, tmp_path):
    tokens = ["<unk>", "<s>", "</s>", "<|endoftext|>", *byte_level[0]]
    source = write_vocabulary(
        tmp_path / "v.gguf",
        name="Phi3",
        tokenizer_model="gpt2",
        tokenizer_pre="smollm",
        token_list=tokens,
        token_merges=byte_level[1],
        token_types=[3] * 7 + [1] * (len(tokens) - 7),
        chat_template=TEMPLATE,
    )
    assert differing(source, entry_of(source, tmp_path / "m"), []) == []


def test_the_sampling_that_a_gguf_recommends_is_kept_outside_its_digest(tmp_path):
    plain = stored(tiny_gguf(tmp_path / "a.gguf"), tmp_path / "a")
    warm = stored(tiny_gguf(tmp_path / "b.gguf", temperature=0.6), tmp_path / "b")
    assert (TextModel(plain).sampling, TextModel(warm).sampling) == ({}, {"temperature": 0.6})
    assert read_manifest(plain).spec.digest == read_manifest(warm).spec.digest


@pytest.mark.parametrize("dropout", [None, 1e-5])
def test_the_tokenizer_file_keeps_the_bytes_that_digests_were_made_of(tmp_path, dropout):
    vocabulary = {chr(code): code for code in (0x1F600, 0xFFFD, 0x2028, *range(0x200))}
    tokenizer = {
        "model": {"vocab": vocabulary, "type": "BPE", "dropout": dropout, "merges": [["a", ","]]},
        "a": [{}, []],
    }
    write_small_files(tmp_path, {}, (tokenizer, {}), {})
    wanted = json.dumps(tokenizer, ensure_ascii=False, sort_keys=True)
    assert (tmp_path / "tokenizer.json").read_text("utf-8") == f"{wanted}\n"
