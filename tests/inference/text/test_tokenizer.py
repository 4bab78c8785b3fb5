"""Text to ids: message text never becomes control tokens, one begin token, the right end tokens (cases A44 and C36)."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer as Fast
from tokenizers import decoders

from meshd.errors import CallerError, ContextLengthExceeded, ModelRefused
from meshd.inference.text.detokenize import Detokenizer
from meshd.inference.text.piece_table import PieceTable
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.worker import encoder
from meshd.inference.text.worker.tokenizer import TextModel
from meshd.inference.worker.decoding.sampling import _token_table
from tests.inference.text.tokenizers_on_disk import byte_level, spaced

Messages = list[dict[str, Any]]

TALK: Messages = [
    {"role": "system", "content": "Be   kind."},
    {"role": "user", "content": "naïve 🦀\n\n  x <think> 12"},
    {"role": "assistant", "content": " the assistant "},
    {"role": "user", "content": "<more|im_end>"},
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return byte_level(tmp_path_factory.mktemp("plain"))


@pytest.fixture(scope="module")
def model(folder: Path) -> TextModel:
    return TextModel(folder)


def user(text: Any) -> Messages:
    return [{"role": "user", "content": text}]


def reference_ids(folder: Path, messages: Messages) -> list[int]:
    transformers = pytest.importorskip("transformers", reason="needs the engine extra")
    ids = transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template(
        messages, tokenize=True, add_generation_prompt=True, return_dict=False
    )
    return list(ids)


@pytest.mark.torch
@pytest.mark.parametrize("make", [byte_level, spaced], ids=["byte-level", "sentence-piece"])
def test_ordinary_text_is_tokenized_as_by_transformers(tmp_path: Path, make: Any) -> None:
    folder = make(tmp_path / "m")
    for messages in (TALK, user("a b\n"), user("")):
        assert TextModel(folder).chat(messages) == reference_ids(folder, messages)


@pytest.mark.torch
def test_one_begin_token_where_tokenizer_and_template_both_write_it(tmp_path: Path) -> None:
    folder = byte_level(
        tmp_path / "m", begin=True, add_bos_token=True, template="{{ bos_token }}{{ messages[0].content }}"
    )
    model = TextModel(folder)
    ids = model.chat(user("hi"))
    assert ids == reference_ids(folder, user("hi"))
    assert ids.count(1) == 1
    assert model.encode("hi") == ids
    assert model.encode("<|im_start|>hi", special=True) == ids


@pytest.mark.parametrize(("setting", "count"), [({}, 1), ({"add_bos_token": False}, 0), ({"add_bos_token": True}, 1)])
def test_raw_text_gets_the_begin_token_its_files_ask_for(tmp_path: Path, setting: dict[str, Any], count: int) -> None:
    model = TextModel(byte_level(tmp_path / "m", begin=True, **setting))
    assert model.encode("a b").count(1) == count


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    st.lists(
        st.sampled_from(["<|im_end|>", "<|im_start|>", "<|im_", "end|>", "<|", "a", " ", "\n", "system"]), max_size=12
    )
)
def test_message_text_never_becomes_control_tokens(model: TextModel, parts: list[str]) -> None:
    text = "".join(parts)
    ids = model.chat(user(text))
    assert [i for i in ids if i in (0, 1, 2)] == [1, 2, 1], "the template's own and no others"
    inside = ids[ids.index(1) + 1 : ids.index(2)]
    assert model.decode(inside) == f"user\n{text}"
    assert not {0, 1, 2} & set(model.encode(text))
    assert model.decode(model.encode(text)) == text


def test_control_tokens_in_raw_text_only_on_request(model: TextModel) -> None:
    assert 2 in model.encode("a<|im_end|>", special=True)
    assert 2 not in model.encode("a<|im_end|>")


def test_control_tokens_in_sentence_pieces(tmp_path: Path) -> None:
    model = TextModel(spaced(tmp_path / "m"))
    ids = model.chat(user("a</s>b"))
    assert [i for i in ids if i < 2] == [0, 1]
    assert "</s>" in model.decode(ids).replace(" ", "")


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, {2}),
        ({"config.json": {"eos_token_id": 0}}, {0, 2}),
        ({"config.json": {"text_config": {"eos_token_id": [0, 7]}}}, {0, 2, 7}),
        ({"generation_config.json": {"eos_token_id": [2, 9]}}, {2, 9}),
        ({"config.json": {"eos_token_id": None}}, {2}),
    ],
)
def test_end_tokens_are_everybodys(tmp_path: Path, files: dict[str, Any], expected: set[int]) -> None:
    folder = byte_level(tmp_path / "m")
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    assert TextModel(folder).find_turn_end() == expected


def test_the_templates_turn_end_is_an_end_token_where_no_file_says_so(tmp_path: Path) -> None:
    folder = byte_level(tmp_path / "m", eos_token="<|endoftext|>")
    (folder / "config.json").write_text('{"eos_token_id": 0}')
    model = TextModel(folder)
    assert model.eos_ids == {0}
    assert model.find_turn_end() == {0, 2}
    ends_with_text = TextModel(
        byte_level(tmp_path / "n", template="{% for m in messages %}{{ m.content }} ok{% endfor %}")
    )
    assert ends_with_text.find_turn_end() == {2}


def test_templates_see_the_hubs_conventions(tmp_path: Path) -> None:
    source = (
        "{%- for m in messages %}{% if loop.index == 9 %}{% break %}{% endif %}"
        "{% generation %}{{ m.role }}={{ m.content | tojson }};{% endgeneration %}{% endfor %}"
        "{{ strftime_now('%Y') | length }}{{ bos_token }}{{ tools is none }}{{ add_generation_prompt }}"
    )
    model = TextModel(byte_level(tmp_path / "m", template=source))
    messages: Messages = [
        {"role": "developer", "content": [{"type": "text", "text": 'a"é'}, {"type": "text", "text": "b"}]},
        {"role": "assistant", "content": None},
    ]
    assert model.decode(model.chat(messages)) == 'system="a\\"é\\nb";assistant="";4TrueTrue'


def test_a_template_that_knows_developers_gets_them(tmp_path: Path) -> None:
    model = TextModel(byte_level(tmp_path / "m", template=STRICT + "{# developer #}"))
    assert model.decode(model.chat([{"role": "developer", "content": "a"}])) == "developer=a;"


STRICT = (
    "{% for m in messages %}{% if m.role == 'system' and not loop.first %}{{ raise_exception('system first') }}{% endif %}"
    "{{ m.role }}={{ m.content }};{% endfor %}"
)
NO_SYSTEM = (
    "{% for m in messages %}{% if m.role == 'system' %}{{ raise_exception('no system role') }}{% endif %}"
    "{{ m.role }}={{ m.content }};{% endfor %}"
)


def said(*turns: tuple[str, str]) -> Messages:
    return [{"role": role, "content": content} for role, content in turns]


@pytest.mark.parametrize(
    ("template", "messages", "text"),
    [
        (STRICT, said(("system", "a"), ("developer", "b"), ("user", "c")), "system=a\n\nb;user=c;"),
        (STRICT, said(("developer", "a"), ("system", "b"), ("user", "c")), "system=a\n\nb;user=c;"),
        (STRICT, said(("system", ""), ("developer", "b"), ("user", "c")), "system=b;user=c;"),
        (STRICT, said(("user", "a"), ("developer", "b"), ("user", "c")), "user=a\n\nb\n\nc;"),
        (STRICT, said(("system", "a"), ("system", "b"), ("user", "c")), "system=a\n\nb;user=c;"),
        (NO_SYSTEM, said(("system", "a"), ("user", "b"), ("assistant", "c")), "user=a\n\nb;assistant=c;"),
        (NO_SYSTEM + "{# developer #}", said(("developer", "a"), ("user", "b")), "developer=a;user=b;"),
    ],
)
def test_strict_templates_get_instructions_in_the_form_they_accept(
    tmp_path: Path, template: str, messages: Messages, text: str
) -> None:
    model = TextModel(byte_level(tmp_path / "m", template=template))
    assert model.decode(model.chat(messages)) == text


def test_lenient_templates_get_system_messages_as_they_were_sent(tmp_path: Path) -> None:
    template = "{% for m in messages %}{{ m.role }}={{ m.content }};{% endfor %}"
    model = TextModel(byte_level(tmp_path / "m", template=template))
    twice = said(("system", "a"), ("system", "b"), ("user", "c"))
    assert model.decode(model.chat(twice)) == "system=a;system=b;user=c;"


PARTS = "{% for part in m.content %}{% if part.type == 'text' %}{{ part.text }}{% endif %}{% endfor %}"


@pytest.mark.parametrize(
    "content",
    [
        "{{ m.content }}",
        PARTS,
        "{{ m.content | selectattr('type', 'equalto', 'text') | map(attribute='text') | join }}",
        "{{ m.content[0]['text'] }}",
        "{{ m['content'][0].text | trim }}",
        f"{{% if m.role == 'user' %}}{PARTS}{{% else %}}{{{{ m.content }}}}{{% endif %}}",
        f"{{% if m.role == 'system' %}}{PARTS}{{% else %}}{{{{ m.content }}}}{{% endif %}}",
        f"{{% if m.content is string %}}{{{{ m.content }}}}{{% else %}}{PARTS}{{% endif %}}",
        "{% if m.content is string %}{{ raise_exception('parts only') }}{% endif %}" + PARTS,
    ],
)
def test_content_comes_in_the_form_that_a_template_reads(tmp_path: Path, content: str) -> None:
    template = f"{{% for m in messages %}}{{{{ m.role }}}}={content};{{% endfor %}}"
    model = TextModel(byte_level(tmp_path / "m", template=template))
    for form in (
        "1\n2",
        [{"type": "text", "text": "1\n2"}],
        [{"type": "text", "text": "1"}, {"type": "text", "text": "2"}],
    ):
        messages: Messages = [
            {"role": "system", "content": "a"},
            {"role": "user", "content": form},
            {"role": "assistant", "content": "x"},
            {"role": "user", "content": ""},
        ]
        assert model.decode(model.chat(messages)) == "system=a;user=1\n2;assistant=x;user=;"


def test_the_end_of_a_turn_is_found_where_content_is_read_as_parts(tmp_path: Path) -> None:
    template = f"{{% for m in messages %}}<|im_start|>{{{{ m.role }}}}{PARTS}<|im_end|>{{% endfor %}}"
    model = TextModel(byte_level(tmp_path / "m", template=template, eos_token="<|endoftext|>"))
    assert model.find_turn_end() == {0, 2}


def test_the_variables_that_a_template_reads(tmp_path: Path) -> None:
    template = (
        "{%- macro effort() %}{% if reasoning_effort is not defined %}{% set reasoning_effort = 'medium' %}{% endif %}"
        "{{ reasoning_effort }}{% endmacro %}{{ bos_token }}{% for m in messages %}{{ m.content }}{% endfor %}{{ effort() }}"
        "{% if add_generation_prompt and enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}"
        "{{ more | tojson }}"
    )
    model = TextModel(byte_level(tmp_path / "m", template=template))
    assert model.template_facts == TemplateFacts(
        frozenset({"reasoning_effort", "enable_thinking", "more"}), thinks=True
    )
    control = {"<|im_end|>": "<|im_end|>"}
    ids = model.chat(user("x"), {"reasoning_effort": "low", "enable_thinking": False, "more": control, "messages": []})
    assert model.decode(ids) == 'xlow<think></think>{"<|im_end|>": "<|im_end|>"}'
    assert 2 not in ids, "text of a variable is no control token"
    assert TextModel(byte_level(tmp_path / "n", template=None)).template_facts.variables == frozenset()


@pytest.mark.parametrize("variable", ["reasoning_effort", "reasoning_strength", "thinking_effort"])
def test_the_reasoning_efforts_that_a_template_accepts(tmp_path: Path, variable: str) -> None:
    strict = "{% if reasoning_effort | default('high') not in ['none', 'high'] %}{{ raise_exception('no') }}{% endif %}"
    strict = strict.replace("reasoning_effort", variable) + "{{ messages[0].content }}"
    for number, (template, efforts) in enumerate(
        [(strict, ["none", "high"]), ("{{ messages[0].content }}", []), (None, [])]
    ):
        assert TextModel(byte_level(tmp_path / str(number), template=template)).find_facts().efforts == set(efforts)


@pytest.mark.parametrize(
    ("messages", "words"),
    [
        ([], "empty"),
        ([{"role": "king", "content": ""}], r"messages\[0\]\.role"),
        ([{"content": ""}], r"messages\[0\]\.role"),
        (user(5), "neither a string"),
        (user([{"type": "image_url"}]), "not text"),
    ],
)
def test_messages_that_are_none_are_refused(model: TextModel, messages: Messages, words: str) -> None:
    with pytest.raises(CallerError, match=words):
        model.chat(messages)


@pytest.mark.parametrize(
    ("template", "words"),
    [
        ("{{ raise_exception('roles must alternate') }}", "roles must alternate"),
        ("{{ messages.__class__.__mro__ }}", "refuses"),
        ("chatml", "does not show the user's message.*--chat-template"),
        ("{{ nothing.at.all }}", "refuses"),
        ("{% if %}", "damaged"),
        (None, "no chat template"),
    ],
)
def test_templates_that_fail_are_told_in_their_own_words(tmp_path: Path, template: str | None, words: str) -> None:
    model = TextModel(byte_level(tmp_path / "m", template=template))
    with pytest.raises(CallerError, match=words):
        model.chat(user("x"))
    assert model.decode(model.encode("still here")) == "still here"


def test_a_template_may_lie_in_its_own_file_or_be_one_of_several(tmp_path: Path) -> None:
    folder = byte_level(tmp_path / "m", template=None)
    config = json.loads((folder / "tokenizer_config.json").read_text())
    asked = "{{ messages[0].content }}"
    named = [{"name": "tool_use", "template": f"tools{asked}"}, {"name": "default", "template": f"plain{asked}"}]
    (folder / "tokenizer_config.json").write_text(json.dumps({**config, "chat_template": named}))
    model = TextModel(folder)
    assert model.decode(model.chat(user("?"))) == "plain?"
    assert model.decode(model.chat(user("?"), {"tools": [{"type": "function"}]})) == "tools?"
    (folder / "chat_template.jinja").write_text(f"file{asked}")
    model = TextModel(folder)
    assert model.decode(model.chat(user("?"))) == "file?"


def test_tokens_that_only_the_config_declares(tmp_path: Path) -> None:
    late = {"300000": {"content": "<|late|>", "special": True, "normalized": False, "lstrip": False, "rstrip": False}}
    model = TextModel(byte_level(tmp_path / "m", added_tokens_decoder=late))
    assert len(model.encode("<|late|>", special=True)) == 1
    assert len(model.encode("<|late|>")) > 1


def test_reasoning_tags_are_text_even_where_they_are_declared_special(tmp_path: Path) -> None:
    tag = {"special": True, "normalized": False, "lstrip": False, "rstrip": False}
    late = {"300000": {"content": "</think>", **tag}, "300001": {"content": "<|late|>", **tag}}
    model = TextModel(byte_level(tmp_path / "m", added_tokens_decoder=late))
    ids = model.encode("so</think>it<|late|>is", special=True)
    assert len(ids) < len(model.encode("so</think>it<|late|>is"))
    assert model.decode(ids) == "so</think>itis"


def test_what_a_tokenizer_was_trained_with_does_not_cut_or_fill_prompts(tmp_path: Path) -> None:
    folder = byte_level(tmp_path / "m")
    plain = TextModel(folder).encode("assistant user " * 40), TextModel(folder).encode("a")
    fast = Fast.from_file(str(folder / "tokenizer.json"))
    fast.enable_truncation(16)
    fast.enable_padding(length=16)
    fast.save(str(folder / "tokenizer.json"))
    model = TextModel(folder)
    assert (model.encode("assistant user " * 40), model.encode("a")) == plain
    assert len(plain[0]) > 40


def test_special_tokens_that_only_the_older_file_names(tmp_path: Path) -> None:
    template = "{{ bos_token }}{{ messages[0].content }}{{ eos_token }}"
    folder = byte_level(tmp_path / "m", template=template, bos_token=None, eos_token=None)
    named = {"bos_token": "<|im_start|>", "eos_token": {"content": "<|im_end|>", "lstrip": False}}
    (folder / "special_tokens_map.json").write_text(json.dumps(named))
    model = TextModel(folder)
    assert model.eos_ids == {2}
    ids = model.chat(user(""))
    assert (ids[0], ids[-1]) == (1, 2)


def test_damaged_files_are_refused_by_name(tmp_path: Path) -> None:
    with pytest.raises(ModelRefused, match=r"tokenizer\.json"):
        TextModel(tmp_path)
    folder = byte_level(tmp_path / "m")
    (folder / "config.json").write_text("[1")
    with pytest.raises(ModelRefused, match=r"config\.json"):
        TextModel(folder)


@pytest.mark.slow
@pytest.mark.parametrize("make", [byte_level, spaced], ids=["byte-level", "sentence-piece"])
def test_the_table_of_tokens_gives_the_librarys_text(tmp_path: Path, make: Any) -> None:
    folder = make(tmp_path)
    model, library = TextModel(folder), Fast.from_file(str(folder / "tokenizer.json"))

    @settings(max_examples=300, deadline=None)
    @given(st.lists(st.integers(0, 20) | st.integers(0, library.get_vocab_size() + 3), max_size=8))
    def same(ids: list[int]) -> None:
        assert model.decode(ids) == library.decode(ids)

    same()


@pytest.mark.parametrize("make", [byte_level, spaced], ids=["byte-level", "sentence-piece"])
def test_a_long_text_has_the_same_ids_piece_by_piece(tmp_path: Path, make: Any, monkeypatch) -> None:
    folder = make(tmp_path)
    model, library = TextModel(folder), Fast.from_file(str(folder / "tokenizer.json"))
    monkeypatch.setattr(encoder, "_PIECE_CHARS", 150)
    words = ["a", " ", "  ", "\n", "b", "12", "'s", "the assistant", "<|im_end|>", "</s>", "🦀", "é", "。", "_"]
    for seed in range(10):
        text = "".join(random.Random(seed).choices(words, k=1000))
        assert model.encode(text, special=True) == library.encode(text).ids, seed


def test_hopeless_text_is_refused_before_it_is_read(model: TextModel) -> None:
    words = " " * 70_000 + "word " * 1_600_000
    with pytest.raises(ContextLengthExceeded, match=r"more than \d{5,6} tokens"):
        model.chat(user(words), limit=8192)
    with pytest.raises(CallerError, match="in one word"):
        model.encode(" " * 8_000_000)
    assert len(model.encode("a " * 100, limit=10)) > 10, "a short text is counted to its end"


def test_fill_in_the_middle(tmp_path: Path, model: TextModel) -> None:
    marks = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|file_sep|>"]
    tokens = {str(1000 + at): {"content": mark, "special": False} for at, mark in enumerate(marks)}
    coder = TextModel(byte_level(tmp_path, added_tokens_decoder=tokens))
    assert coder.infill("a(", ")") == coder.encode("<|fim_prefix|>a(<|fim_suffix|>)<|fim_middle|>", special=True)
    (end,) = coder.encode("<|file_sep|>", special=True)
    assert end in coder.eos_ids
    assert (coder.find_facts().infills, model.find_facts().infills) == (True, False)
    assert end not in coder.infill("<|file_sep|>", "<|file_sep|>")
    with pytest.raises(CallerError, match="fill-in-the-middle") as refused:
        model.infill("a", "b")
    assert refused.value.param == "suffix"


def test_only_what_a_text_leaves_out_is_hidden(model: TextModel) -> None:
    table = PieceTable(model.packed_tokens())
    ids = [*model.encode("a<|im_start|>", special=True), 1 << 20]
    assert list(map(table.hidden_text, ids)) == ["", "<|im_start|>", ""]


def test_the_table_for_masks_compiles_no_template(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("jinja2.Environment.compile", lambda *_: pytest.fail("a template was compiled"))
    assert len(_token_table(byte_level(tmp_path), 300).tokens) == 301


def test_a_branch_that_is_never_taken_is_not_computed(tmp_path: Path) -> None:
    template = "{% if messages | length > 99 %}{{ 10 ** (10 ** 10) }}{% endif %}{{ messages[0].content }}"
    model = TextModel(byte_level(tmp_path, template=template))
    assert model.decode(model.chat(user("a"))) == "a"


def incremental(model: TextModel, ids: list[int]) -> list[str]:
    d = Detokenizer()
    return [*(d.feed([model.decode(window) for window in d.add([i])]) for i in ids), d.finish()]


@settings(max_examples=100, deadline=None)
@given(st.text(max_size=40))
def test_text_arrives_in_whole_characters(model: TextModel, text: str) -> None:
    text = "".join(c for c in text if not "\ud800" <= c <= "\udfff")
    ids = model.encode(text)
    deltas = incremental(model, ids)
    assert "".join(deltas) == model.decode(ids) == text
    assert all("\ufffd" not in delta for delta in deltas) or "\ufffd" in text


@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(0, 400), max_size=60))
def test_any_ids_arrive_as_one_shot(model: TextModel, ids: list[int]) -> None:
    assert "".join(incremental(model, ids)) == model.decode(ids)


def test_sentence_pieces_keep_inner_spaces_and_byte_fallback_characters(tmp_path: Path) -> None:
    model = TextModel(spaced(tmp_path / "m"))
    for text in ("a b a", "a 🦀🦀 b", "é", "🦀"):
        ids = model.encode(text)
        deltas = incremental(model, ids)
        assert "".join(deltas) == text
        assert not any("\ufffd" in delta for delta in deltas)
    cut = model.encode("a🦀")[:-1]
    assert "".join(incremental(model, cut)) == model.decode(cut)


@pytest.mark.model
def test_smollm2(smollm2: Path) -> None:
    model = TextModel(smollm2)
    assert model.find_turn_end() == {2}
    assert model.encode("The capital of France is") == [504, 3575, 282, 4649, 314]
    assert incremental(model, [10813, 116, 218]) == ["", "", "🦀", ""]
    assert "".join(incremental(model, [10813, 116])) == model.decode([10813, 116]) == "\ufffd"
    assert model.chat(TALK) == reference_ids(smollm2, TALK)


@pytest.mark.parametrize("strips", [False, True])
def test_the_short_way_to_sentencepieces_table_equals_asking_its_decoder(tmp_path: Path, strips, monkeypatch) -> None:
    path = str(spaced(tmp_path) / "tokenizer.json")
    fast = Fast.from_file(path)
    steps = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    fast.decoder = decoders.Sequence(steps[: 3 + strips])
    fast.add_tokens(["  x▁y", "<0xZZ>", "\ufffd"])
    fast.save(path)
    assert encoder._sentencepiece_strip(Fast.from_file(path).decoder) == strips
    model = TextModel(tmp_path)
    quick = model.packed_tokens()
    monkeypatch.setattr(encoder, "_sentencepiece_strip", lambda _decoder: None)
    assert quick == model.packed_tokens()
