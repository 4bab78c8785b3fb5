"""Writes the two grammars that make up a lazy grammar. This module does no I/O.

The *trigger* matches the shortest text that can only be the start of a call, so a tag that the model merely mentions
stays text. The *call* grammar matches from the same position to the end of that call's arguments. Both follow what
`MessageParser` accepts, and both begin with a character that tells where in the response they are (`Place`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from meshd.inference.text.grammar import CallGrammar, literal
from meshd.inference.text.lazy_grammar.arguments import JSON_STRING, JsonSyntax, LiteralSyntax, TagSyntax
from meshd.inference.text.lazy_grammar.compiled import LazyGrammar, Place
from meshd.inference.text.lazy_grammar.lark import Rules, either, regex
from meshd.inference.text.lazy_grammar.shapes import ObjectShape, argument_shapes
from meshd.inference.text.notation.markup import pattern_of
from meshd.inference.text.tool_formats import HARMONY, NAME_PATTERN, ToolFormat
from meshd.inference.text.tool_parser import (
    CALL_METADATA_KEYS,
    WRAPPERS,
    accepted_formats,
    accepts_bare_json,
    is_ambiguous,
)

_HARMONY_MARKS: Final = ("<|channel|>", "<|start|>")
_HARMONY_HEADER: Final = (
    rf"to=(?:functions\.)?{NAME_PATTERN}(?:(?: | ?<\|(?:channel|constrain)\|> ?)\w{{1,16}}){{0,3}} ?<\|message\|>"
)
_EMPTY_GROUP: Final = re.compile(r"\|\(\?P<empty>(.*)\)(?=\)\Z)", re.DOTALL)
_LIST: Final = '("[" w)?'


def lazy_grammar(request: CallGrammar, accepts: Callable[[Any], bool]) -> LazyGrammar:
    """Return the lazy grammar for a request's tools. ``accepts`` tells whether llguidance can enforce a JSON schema."""
    dropped: set[str] = set()
    tools = {}
    for name, schema in request.tools:
        tools[name], keywords = argument_shapes(json.loads(schema), accepts)
        dropped |= keywords
    names = "|".join(map(re.escape, tools))
    calls, triggers = _Calls(tools, dropped), Rules()
    if request.form == HARMONY:
        marks: Sequence[str] = _HARMONY_MARKS
        prefix = f'("{Place.START}" | "{Place.MARK}" {either(map(literal, marks))} /[a-z]+/ W)'
        trigger = f'{prefix} ("to=functions." | {regex(_HARMONY_HEADER, name=names)})'
        call = f"{prefix} {calls.with_header(replace(HARMONY, header=_HARMONY_HEADER))}"
    else:
        forms = accepted_formats(request.form)
        marks = [mark for form in forms for mark in (form.opener, form.bare) if mark]
        starts = [(form, *start) for form in forms for start in _starts(form, names, triggers)]
        trigger = either(f"{prefix} {sign}" for _, prefix, sign in starts)
        call = either(f"{prefix} {calls.of(form)}" for form, prefix, _ in starts)
    sources = triggers.source(trigger), calls.rules.source(call)
    return LazyGrammar(tuple(marks), *sources, request.reasoning, request.markup, tuple(sorted(dropped)))


def _starts(form: ToolFormat, names: str, rules: Rules) -> Iterator[tuple[str, str]]:
    """Yield each way to begin a call: the markup before it, and the part of the call that triggers the grammar.

    The regex ``names`` matches the offered tools. Where ordinary text could stand, the trigger includes such a name.
    """
    before_name, is_named, _ = form.header.partition(NAME_PATTERN)
    header = regex(form.header, consume_lookahead=bool(is_named), name=names) if form.header else ""
    keys = _ObjectKeys(form)
    known_object = rules.rule(f"""{keys.start} {keys.name} {regex(f'"(?:{names})"')} w "," w {keys.arguments}""")
    known = rules.rule(either([header, known_object if _has_objects(form) else ""]))
    has_tag = not re.fullmatch(before_name, "")
    certain = rules.rule(either([known, '"{"', regex(before_name) if has_tag else ""]))
    first_letter = "/[A-Za-z_]/" if is_named and not has_tag else ""

    if form.opener:
        opener = f'"{Place.MARK}" {literal(form.opener)}'
        is_certain = not is_ambiguous(form.opener) and form.leading is None
        yield f'{opener} w ("```json" w)? {_LIST}', certain if is_certain else known
        if is_certain and first_letter and form.opener.startswith(("<", "[")):
            yield f"{opener} {_LIST}", first_letter
    if form.bare:
        yield f'"{Place.MARK}"', header or known
    if form.leading is not None:
        yield f'"{Place.START}"', header
    if _has_objects(form):
        wrapper = f"({either(map(literal, WRAPPERS))} w {_LIST})"
        yield f'"{Place.START}" {wrapper}{"?" * accepts_bare_json(form)}', known_object
        yield f'"{Place.AFTER_CALL}" w {either(map(literal, WRAPPERS.values()))} w {wrapper}', known_object

    after = f'"{Place.AFTER_CALL}" w'
    if form.end:
        after += f' ("```" w)? ({regex(pattern_of(form.end), name=names)} w)?'
    joint = either(map(literal, ((form.joint or "").strip(), ",", ";")))
    in_section = form.around[0].strip() and not is_ambiguous(form.opener)
    yield f"{after} ({joint} w)?", certain if in_section and form.shows == "all" else known
    yield f'{after} "," w', either([certain, first_letter if in_section else ""])


def _has_objects(form: ToolFormat) -> bool:
    """Whether a brace begins a JSON object with a name and arguments, rather than the format's own header."""
    return not form.header.startswith(re.escape("{"))


class _ObjectKeys:
    """The expressions for the parts of a call that is one JSON object.

    ``start`` and ``end`` include the members that the parser skips, such as the call's id.
    """

    def __init__(self, form: ToolFormat) -> None:
        self.name = self._key(*form.name_keys)
        self.arguments = self._key(*form.arguments_keys)
        skipped = {*CALL_METADATA_KEYS, *re.findall(r'"(\w+)":', form.head)}
        skipped -= {*form.name_keys, *form.arguments_keys, form.wrapper_key}
        other = f"{self._key(*sorted(skipped))} ({JSON_STRING} | /[0-9]+/) w"
        self.others = f'({other} "," w)*'
        self.start = f'"{{" w {self.others}'
        self.end = f'w ("," w {other})* "}}"'
        if form.wrapper_key:
            self.start += f" {self._key(form.wrapper_key)} {self.start}"
            self.end += f" {self.end}"

    @staticmethod
    def _key(*keys: str) -> str:
        return f'{either(literal(literal(key)) for key in keys)} w ":" w'


class _Calls:
    """Writes the rules for one call of any of the ``tools``."""

    def __init__(self, tools: Mapping[str, Sequence[ObjectShape]], dropped: set[str]) -> None:
        self.rules = Rules()
        self._tools = tools
        self._dropped = dropped
        self._json = JsonSyntax(self.rules, dropped)
        self._json_arguments = {name: self._json.arguments(shapes) for name, shapes in tools.items()}

    def of(self, form: ToolFormat) -> str:
        """Return a rule for a call in the format ``form``."""

        def body() -> str:
            if NAME_PATTERN in form.header:
                return either([self.with_header(form), self._as_object(form) if _has_objects(form) else ""])
            return (f"({regex(form.header)} w)? " if form.header else "") + self._as_object(form)

        return self.rules.recursive(form, body)

    def with_header(self, form: ToolFormat) -> str:
        """Return an expression for a call whose header names the tool."""
        literals = LiteralSyntax(self.rules, self._dropped, form.quotes if form.escapes == "none" else ("", ""))
        tags = TagSyntax(self.rules, self._dropped, form, self._json)
        empty, calls = _EMPTY_GROUP.search(form.header), []
        for name, shapes in self._tools.items():
            arguments = f"w {literals.arguments(shapes) if form.notation == 'literal' else self._json_arguments[name]}"
            if form.parameter:
                arguments = either([arguments, tags.arguments(shapes, name)])
            calls.append(f"{regex(_EMPTY_GROUP.sub('', form.header), name=re.escape(name))} {arguments}")
            if empty and self._needs_no_arguments(name):
                named = "".join(form.header.partition(NAME_PATTERN)[:2])
                calls.append(regex(rf"{named}\s*{empty[1]}", name=re.escape(name)))
        return either(calls)

    def _as_object(self, form: ToolFormat) -> str:
        keys, bodies = _ObjectKeys(form), []
        name_key, arguments_key, comma = map(self.rules.rule, (keys.name, keys.arguments, f'w "," w {keys.others}'))
        for name, rule in self._json_arguments.items():
            named, arguments = f"{name_key} {literal(literal(name))}", f"{arguments_key} {rule}"
            bodies.append(f"{named} ({comma} {arguments}){'?' * self._needs_no_arguments(name)}")
            bodies.append(f"{arguments_key} {self._before_name(name)} {comma} {named}")
        return f"{keys.start} {self.rules.rule(either(bodies))} {keys.end}"

    def _before_name(self, name: str) -> str:
        """Return a rule for arguments that precede the tool's name.

        A wrong argument must not pass as another tool's undeclared one, which would force the model to call that tool.
        """
        shapes = self._tools[name]
        if all(shape.invites for shape in shapes):
            return self._json_arguments[name]
        return self._json.arguments([shape if shape.invites else replace(shape, additional=None) for shape in shapes])

    def _needs_no_arguments(self, name: str) -> bool:
        return any(not shape.required for shape in self._tools[name])
