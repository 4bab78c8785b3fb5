"""Under ``tool_choice: auto``, text and valid calls keep their tokens, and every other call is made to fit its schema."""

import functools
import json
from itertools import permutations
from random import Random

import jsonschema
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.errors import GrammarFailed
from meshd.inference.engine import Constraint, Run, Sampling
from meshd.inference.text.grammar import CallGrammar
from meshd.inference.text.lazy_grammar.compiled import LazyGrammar, lazy_grammar_untrusted
from meshd.inference.text.reasoning import ReasoningMarkers
from meshd.inference.text.tool_formats import DESCRIBED, GEMMA, GRANITE, HARMONY, HERMES, LFM, MISTRAL, THINK_TAGS
from meshd.inference.text.tool_parser import MessageParser
from meshd.inference.text.worker.encoder import Encoder
from meshd.inference.worker.decoding import call_checker
from meshd.inference.worker.decoding.masks import compile_grammar
from meshd.inference.worker.decoding.sampling import LogitSampler, draw
from meshd.vocabulary import LayerRange
from tests.fakes.chain import SESSION
from tests.inference.text.lazy_checks import END, byte_checker, lazy_constraint, rejected
from tests.inference.text.made_up_templates import learned
from tests.inference.text.tokenizers_on_disk import byte_level
from tests.schemas import NAMES, random_schema

GLM, DSML, M2, M3 = map(learned, ("glm", "dsml", "minimax-m2", "minimax-m3"))
GREP = {
    "type": "object",
    "properties": {"text": {"type": "string"}, "limit": {"type": "integer"}, "mode": {"enum": ["fast", "full"]}},
    "required": ["text"],
}
HEAD = '{"name": "grep", "arguments": '
OPEN = f"<tool_call>\n{HEAD}"
VALID = HEAD + '{"text": "a"}}'
WRONG = HEAD + '{"limit": ¦"3"}}'
XML = "<tool_call>\n<function=grep>\n"


@functools.cache
def for_grep(form):
    reasoning = None if form == HARMONY else ReasoningMarkers(THINK_TAGS[0], form.noise)
    return lazy_constraint(form, {"grep": GREP}, reasoning)


def assert_rejected_at_bar(constraint, text):
    """The first byte after ¦ is rejected, or none if the text has no ¦."""
    before, bar, after = text.partition("¦")
    assert rejected(constraint, before + after) == (after if bar else None)


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (HERMES, f"Wait.<tool_call>{WRONG}"),
        (HERMES, OPEN + '{"text": "a\\¦.b"}}'),
        (HERMES, OPEN + '{"text": "a¦\nb"}}'),
        (HERMES, OPEN + '{"text": "\\ud83d¦"}}'),
        (HERMES, OPEN + '{"limit": 3¦}}'),
        (HERMES, OPEN + '{"t¦xt": "a"}}'),
        (HERMES, OPEN + '{"text": "a", "text¦": 3}}'),
        (HERMES, OPEN + '{"mode": "f¦ine"}}'),
        (HERMES, OPEN + '{"text": "a¦'),
        (HERMES, '<tool_call>{"name": "¦find"}'),
        (HERMES, f"<think>So.</think>\n<tool_call>{VALID}</tool_call>\n<tool_call>{WRONG}"),
        (HERMES, f"<think>So.</think>\n{WRONG}"),
        (HERMES, f"```json\n{WRONG}"),
        (HERMES, f"<tools>{VALID}</tools>\n<tools>{WRONG}"),
        (HERMES, XML + "<parameter=text>\na\n</parameter>\n<parameter=limit>\n¦three"),
        (HERMES, XML + "<parameter=mode>\nfast\n</parameter>\n<¦/function>"),
        (GRANITE, f"<|tool_call|>[{VALID}, {WRONG}"),
        (GRANITE, f"<tool_call>[{WRONG}"),
        (MISTRAL, "[TOOL_CALLS]¦find[ARGS]{}"),
        (GEMMA, '<|tool_call>call:grep{limit:¦<|"|>3<|"|>}'),
        (LFM, "<|tool_call_start|>[grep(text='a'), grep(limit=¦'3')]"),
        (HARMONY, '<|start|>assistant to=functions.grep<|channel|>commentary json<|message|>{"limit": ¦"3"}'),
        (DSML, '<|DSML|invoke name="grep"><|DSML|parameter name="limit" string="¦true">'.replace("|", "\uff5c")),
    ],
)
def test_an_invalid_call_is_rejected_at_its_first_wrong_byte(form, text):
    assert_rejected_at_bar(for_grep(form), text)


@pytest.mark.parametrize(
    ("form", "text"),
    [
        (HERMES, "Write `<tool_call>` or <tool_call> first. <tool_call>"),
        (HERMES, '<think>Maybe <tool_call>{"name": ...}?</think>No.'),
        (HERMES, '{"name": "grep", "version": 3}'),
        (HERMES, f"For example:\n```json\n{HEAD}...}}\n```"),
        (HERMES, OPEN + '{"text": "\\u00e9\\/\\ud83e\\udd80 <tool_call>{x", "more": [1]}}</tool_call>Done {'),
        (HERMES, XML + "<parameter=text>\n<parameter id='a'>b</parameter>\n</root>\n</parameter>\n</function>"),
        (HERMES, XML + "<parameter=text>\nEnd with </parameter> here.\n</parameter>\n</function>"),
        (DESCRIBED, f'<tool_call>{VALID}\n{{"result": 3}}'),
        (GLM, "The <tool_call> tag."),
        (HARMONY, "<|channel|>analysis<|message|>Use to=functions.find?<|end|>"),
    ],
)
def test_text_reasoning_and_quoted_markup_are_free(form, text):
    assert rejected(for_grep(form), text) is None


def test_reasoning_that_the_prompt_opened_is_free():
    constraint = lazy_constraint(HERMES, {"grep": GREP}, ReasoningMarkers(THINK_TAGS[0], opened=True))
    assert_rejected_at_bar(constraint, f"<tool_call>{{...}}</think><tool_call>{WRONG}")


@pytest.mark.parametrize("style", [{}, {"indent": 4}, {"separators": (",", ":")}, {"sort_keys": True}])
def test_keys_may_come_in_any_order_at_any_depth(style):
    constraint = lazy_constraint(HERMES, {"all": {"properties": {"each": {"items": GREP}}}})
    each = [dict(order) for order in permutations({"text": "é", "limit": -3, "mode": "full"}.items())]
    call = json.dumps({"name": "all", "arguments": {"each": each}}, **style)
    assert rejected(constraint, f"<tool_call>{call}") is None


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"$ref": "#"}, '{"v": {"v": {}}}', '{"v": ¦1}'),
        ({"allOf": [GREP, {"required": ["limit"]}]}, '{"limit": 1, "text": ""}', '{"text": ""¦}'),
        ({**GREP, "additionalProperties": False}, '{"text": ""}', '{"text": "", "limit": 1, "mode": "fast"¦,'),
        ({"additionalProperties": {"type": "null"}}, '{"a": null}', '{"a": ¦1}'),
        ({"type": ["integer", "null"], "exclusiveMinimum": 0, "maximum": 20}, "null", "2¦1"),
        ({"type": "string", "minLength": 1}, '"\\u00e9"', '"¦"'),
        ({"type": "string", "format": "date"}, '"2024-02-03"', '"2024-¦2"'),
        ({"prefixItems": [{"const": [1]}, {"const": {"a": 2}}], "items": False}, '[[1], {"a": 2}]', "[[1¦, 1]]"),
        ({"minItems": 2, "maxItems": 3}, "[1, 2]", "[1, 2, 3¦, 4]"),
        ({"properties": {f"k{at}": {"type": "null"} for at in range(70)}}, '{"k69": null, "k0": null}', '{"k69": ¦1}'),
    ],
)
def test_schema_rules(schema, valid, invalid):
    constraint = lazy_constraint(HERMES, {"grep": {"type": "object", "properties": {"v": schema}}})
    for value in (valid, invalid):
        assert_rejected_at_bar(constraint, f'{OPEN}{{"v": {value}}}}}')


@pytest.mark.parametrize(
    ("schema", "keyword"),
    [({"pattern": "^(?!a)"}, "pattern"), ({"$ref": "#/nothing"}, "properties"), ({"type": "str"}, "properties")],
)
def test_an_unenforceable_schema_does_not_affect_other_tools(schema, keyword):
    constraint = lazy_constraint(HERMES, {"odd": {"properties": {"v": schema}}, "grep": GREP})
    assert lazy_grammar_untrusted(constraint.lazy_grammar).dropped == (keyword,)
    assert_rejected_at_bar(constraint, f'<tool_call>{{"name": "odd", "arguments": {{"v": "a"}}}}<tool_call>{WRONG}')


KEYWORDS = st.sampled_from(
    [
        "type",
        "properties",
        "required",
        "items",
        "enum",
        "const",
        "anyOf",
        "allOf",
        "$ref",
        "maxItems",
        "minLength",
        "pattern",
    ]
)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    st.recursive(
        st.sampled_from([None, True, False, -1, 2, 1.5, "", "#", "string", "array", "a/(", "\n"]),
        lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYWORDS, inner, max_size=3),
        max_leaves=6,
    )
)
def test_any_schema_compiles_or_fails_cleanly(schema):
    try:
        constraint = lazy_constraint(HERMES, {"odd": {"properties": {"v": schema}}, "grep": GREP})
    except GrammarFailed:
        return
    assert_rejected_at_bar(constraint, f"<tool_call>{WRONG}")


RANDOM_STARTS = [
    (HERMES, OPEN),
    (HERMES, XML),
    (M2, '<invoke name="grep">'),
    (M3, M3.bare + '"grep">'),
    (DSML, DSML.bare + '"grep">'),
    (GEMMA, "<|tool_call>call:grep{"),
    (LFM, "<|tool_call_start|>[grep("),
]


@pytest.mark.slow
@pytest.mark.parametrize(("form", "start"), RANDOM_STARTS)
def test_a_random_model_finishes_only_valid_calls(form, start):
    finished = 0
    for seed in range(8):
        rng = Random(seed)
        schema = json.loads(json.dumps(random_schema(rng)).replace('say \\"hi\\"', "say").replace("</tool_call>", "x"))
        closers = [form.parameter_end.replace("\x01", key) for key in (*NAMES, "say", "shared", "item")] + [
            form.quotes[1]
        ]
        pieces = [bytes([byte]) for byte in range(256)] + [each.encode() for each in dict.fromkeys(closers) if each]
        checker, constraint = (
            call_checker.CallChecker(lambda pieces=pieces: pieces.__getitem__),
            lazy_constraint(form, {"grep": schema}),
        )
        ids = tuple(start.encode())
        while len(ids) < 400 and not checker.allowed(SESSION, constraint, ids, [END]):
            likely = [*b"\"'}])>:", *range(256, len(pieces))] * (rng.random() < 0.4)
            order = rng.sample(likely, len(likely)) + rng.sample(range(33, 127), 94) + [*range(128, 256), 10, 32]
            ids += (next(token for token in order if checker.allowed(SESSION, constraint, ids, [token])),)
        if len(ids) < 400:
            text = b"".join(pieces[token] for token in ids).decode()
            for call in MessageParser(form, {"grep": schema}).push(text, last=True).calls:
                jsonschema.Draft202012Validator(schema).validate(json.loads(call.arguments))
                finished += 1
    assert finished >= 4


def test_rejected_drafts_and_an_older_stages_invalid_call_leave_no_trace():
    checker = byte_checker()
    before_limit = OPEN + '{"limit": '
    for text in (before_limit, before_limit + '"3"}}', before_limit, before_limit + '"3"}}' + before_limit, "Hi"):
        allowed = checker.allowed(SESSION, for_grep(HERMES), tuple(text.encode()), list(b'"3'))
        assert bytes(allowed) == (b"3" if text.endswith(before_limit) else b'"3')


def test_text_is_not_parsed(monkeypatch):
    inputs, match = [], call_checker._Matcher.match
    monkeypatch.setattr(call_checker._Matcher, "match", lambda self, data: inputs.append(data) or match(self, data))
    assert rejected(for_grep(HERMES), 'If a < b, write {"c": [1]}.') is None
    assert set(inputs) == {b"sI"}


@pytest.mark.parametrize("grammar", [b"junk", LazyGrammar((), "start: (", "").encoded()])
def test_a_grammar_that_fails_in_the_engine_is_logged_once(grammar, capsys):
    assert rejected(Constraint(lazy_grammar=grammar), OPEN + "?") is None
    assert capsys.readouterr().err.count("not checked") == 1


@pytest.mark.parametrize(
    "sampling", [Sampling(), Sampling(0.7, top_k=1, presence_penalty=0.1), Sampling(1.0, logprobs=1)]
)
@pytest.mark.parametrize("bias", [(), ((5, 1.0),)])
def test_the_sampler_replaces_only_the_invalid_token(tmp_path, sampling, bias):
    folder = byte_level(tmp_path, added_tokens_decoder={"900": {"content": GRANITE.opener, "special": True}})
    encoder = Encoder(folder)
    ids = encoder.inner_ids(f'So. {GRANITE.opener}[{HEAD}{{"limit":3, "text": "a"}}}}]')
    (three,), (quote,), (opener,) = map(encoder.inner_ids, ("3", '"', GRANITE.opener))
    logits = np.random.default_rng(1).normal(size=(len(ids) + 9, 500)).astype(np.float32)
    logits[np.arange(len(ids)), ids] = 30
    expected = [choice.token for choice in draw(logits, 0, sampling)]
    logits[ids.index(three), quote] = 60
    grammar = compile_grammar(CallGrammar(GRANITE, (("grep", json.dumps(GREP)),), markup=((opener, GRANITE.opener),)))
    run = Run(SESSION, LayerRange(0, 1), 0, 1, 1, 1, b"", 0, sampling, (), Constraint(bias=bias, lazy_grammar=grammar))
    assert [choice.token for choice in LogitSampler(folder, 500).choices(run, logits, 0, ())] == expected
