"""Grammar rules for a tool's arguments, in each syntax that `tool_arguments.py` parses. This module does no I/O.

Some syntaxes do not escape strings. If such a string contains the call's own markup, only later text shows where it
ends. The grammar then *releases* the rest of the response, which means that it accepts any text, rather than risk
cutting the string short.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from meshd.inference.text.grammar import literal
from meshd.inference.text.lazy_grammar.lark import Rules, either, regex, respelled
from meshd.inference.text.lazy_grammar.shapes import (
    ANY_STRING,
    MAX_TRACKED_KEYS,
    ArrayShape,
    ObjectShape,
    Schema,
    ValueShape,
)
from meshd.inference.text.notation.markup import pattern_of
from meshd.inference.text.tool_formats import KEY_SLOT, ToolFormat

# Surrogates must come in pairs, because a lone one cannot be encoded as UTF-8.
_UNICODE_ESCAPE: Final = r"u(?i:[0-9abcef][0-9a-f]{3}|d[0-7][0-9a-f]{2}|d[89ab][0-9a-f]{2}\\(?-i:u)d[c-f][0-9a-f]{2})"
JSON_STRING: Final = rf'/"([^"\\\x00-\x1f]|\\(["\\\x2fbfnrt]|{_UNICODE_ESCAPE}))*"/'
_SCALAR_STYLE: Final = {"whitespace_flexible": False, "json_allow_general_unicode_escapes": True}
_PLAIN_KEY: Final = r"[\w.$-]+"
# A Lark regex has no anchors, so a schema's pattern is usable only if it has them at its ends or not at all.
_ANCHORS: Final = re.compile(r"(\^?)((?:\[\^|\\[^AzZbB]|[^$^\\\n])+)(\$?)")
_PYTHON_QUOTES: Final = ("'", '"')


@dataclass(frozen=True, slots=True)
class _Member:
    """The expression for a key with its value, and the one that releases the response within that value, if any."""

    whole: str
    release: str = ""


_Keys = str | tuple[str, ...]
"""A declared key, or a tuple that stands for every key except those in it."""


def _members(
    rules: Rules, shape: ObjectShape, member: Callable[[_Keys, ValueShape], _Member], comma: str, close: str
) -> str:
    """Return an expression for an object's members in any order, followed by ``close``.

    The rules' parameter has one bit for each key that has been written.
    """
    complete = f" %if is_ones([0:{min(shape.required, MAX_TRACKED_KEYS)}])" if shape.required else ""
    declared = (member(key, value) for key, value in shape.properties.items() if value)
    options = [
        (each, f"set_bit({bit})", f" %if bit_clear({bit})") if bit < MAX_TRACKED_KEYS else (each, "_", "")
        for bit, each in enumerate(declared)
    ]
    if shape.additional:
        options.append((member(tuple(shape.properties), shape.additional), "_", "" if shape.invites else complete))
    if not options:
        return close
    # A comma after the last possible member would be a dead end.
    repeats = options[-1][1] == "_"
    unfinished = "" if repeats else f" %if not(is_ones([0:{len(options)}]))"

    def alternatives(name: str) -> Iterator[str]:
        after = rules.parametric(lambda _: [f"{comma} {name}::_{unfinished}", close + complete])
        for each, change, condition in options:
            yield f"{each.whole} {after}::{change}{condition}"
            if each.release:
                yield each.release + condition

    return either([f"{rules.parametric(alternatives)}::0x0", "" if shape.required else close])


def _items(shape: ArrayShape, item: Callable[[ValueShape], str], comma: str) -> str:
    """Return an expression for an array's items, without its brackets."""
    first = shape.prefix or ([shape.items] if shape.items and shape.max_items != 0 else [])
    rest = ""
    if shape.items and shape.max_items != len(first):
        most = "" if shape.max_items is None else shape.max_items - len(first)
        rest = f"({comma} {item(shape.items)}){{{max(0, shape.min_items - len(first))},{most}}}"
    for at in reversed(range(len(first))):
        rest = f"({comma if at else ''} {item(first[at])} {rest}){'' if at < shape.min_items else '?'}"
    return rest


class JsonSyntax:
    """Writes the rules for JSON values. Schema keywords that a syntax cannot enforce are added to ``dropped``."""

    _colon = '":"'
    _trailing_comma = ""

    def __init__(self, rules: Rules, dropped: set[str]) -> None:
        self._rules = rules
        self._dropped = dropped

    def arguments(self, shapes: Sequence[ObjectShape]) -> str:
        """Return a rule for a call's arguments."""
        return self._rules.rule(either(map(self._object, shapes)))

    def value(self, shape: ValueShape) -> str:
        """Return a rule for a value."""
        if shape.arrays or shape.objects:
            return self._rules.recursive(
                (self, shape), lambda: either([self.strings(shape), self.scalars(shape), self.containers(shape)])
            )
        return self._rules.rule(either([self.strings(shape), self.scalars(shape)]))

    def strings(self, shape: ValueShape) -> str:
        """Return an expression for the strings of a shape, or "" if it has none."""
        constants = either(self._constant(each) for each in shape.constants if isinstance(each, str))
        return either([constants and self._rules.terminal(constants), *map(self._string, shape.strings)])

    def scalars(self, shape: ValueShape) -> str:
        """Return an expression for the numbers, booleans and null of a shape, or "" if it has none."""
        constants = (self._constant(each) for each in shape.constants if not isinstance(each, str))
        return either([*constants, *map(self._by_schema, shape.numbers)])

    def containers(self, shape: ValueShape) -> str:
        """Return an expression for the arrays and objects of a shape, or "" if it has none."""
        return either([*map(self._array, shape.arrays), *map(self._object, shape.objects)])

    def _array(self, shape: ArrayShape) -> str:
        items = _items(shape, lambda item: f"{self.value(item)} w", '"," w')
        return f'"[" w {items} {self._trailing_comma} "]"'

    def _object(self, shape: ObjectShape) -> str:
        return '"{" w ' + _members(self._rules, shape, self._member, '"," w', self._trailing_comma + ' "}"')

    def _member(self, keys: _Keys, shape: ValueShape) -> _Member:
        return _Member(f"{self._before_value(keys)} {self.value(shape)} w")

    def _before_value(self, keys: _Keys) -> str:
        if isinstance(keys, str):
            return f"{self._key(keys)} w {self._colon} w"
        excluded = f" & ~{either(map(self._key, keys))}" if keys else ""
        return f"{self._rules.terminal(self._any_key() + excluded)} w {self._colon} w"

    def _key(self, key: str) -> str:
        return self._rules.terminal(self._constant(key))

    def _any_key(self) -> str:
        return self._rules.terminal(JSON_STRING)

    def _constant(self, value: object) -> str:
        return either(literal(json.dumps(value, ensure_ascii=escaped)) for escaped in (False, True))

    def _string(self, schema: Schema) -> str:
        return self._rules.terminal(JSON_STRING) if schema == ANY_STRING else self._by_schema(schema)

    def _by_schema(self, schema: Schema) -> str:
        return self._rules.rule(f"%json {json.dumps({**schema, 'x-guidance': _SCALAR_STYLE})}")


class LiteralSyntax(JsonSyntax):
    """Writes the rules for literals in Python, Gemma or JSON syntax. Strings between ``quotes`` are not escaped."""

    _colon = "/[:=]/"
    _trailing_comma = '("," w)?'

    def __init__(self, rules: Rules, dropped: set[str], quotes: tuple[str, str] = ("", "")) -> None:
        super().__init__(rules, dropped)
        self._unescaped_quote = quotes[0] if quotes[0] in _PYTHON_QUOTES else ""
        self._own_quotes = quotes if quotes[0] and not self._unescaped_quote else None

    def arguments(self, shapes: Sequence[ObjectShape]) -> str:
        return either(
            f'"{left}" w ' + _members(self._rules, shape, self._argument, '"," w', f'{self._trailing_comma} "{right}"')
            for shape in shapes
            for left, right in (("(", ")"), ("{", "}"))
        )

    def _argument(self, keys: _Keys, shape: ValueShape) -> _Member:
        member, quote = self._member(keys, shape), self._unescaped_quote
        if not quote or ANY_STRING not in shape.strings:
            return member
        # A quote belongs to the string if no delimiter follows it, or if it stands where code would open a string.
        inner = rf"/{quote}([^{quote}\\]|\\(?s:.))*({quote}[^,)}}\s{quote}]|[(\[=]{quote}[,)}} {quote}])/ TEXT"
        return _Member(member.whole, f"{self._before_value(keys)} {self._rules.terminal(inner)}")

    def _key(self, key: str) -> str:
        return self._rules.terminal(either([self._constant(key), literal(key) * bool(re.fullmatch(_PLAIN_KEY, key))]))

    def _any_key(self) -> str:
        return either([self._string(ANY_STRING), r"/([0-9A-Za-z_.$-]|[^\x00-\x7f])+/"])

    def _constant(self, value: object) -> str:
        quoted = value.join(self._own_quotes) if self._own_quotes and isinstance(value, str) else ""
        return either([super()._constant(value), literal(repr(value)), literal(quoted)])

    def _string(self, schema: Schema) -> str:
        spellings = []
        for quote in _PYTHON_QUOTES:
            char, mark = rf"([^{quote}\\]|\\(?s:.))", literal(quote)
            spellings.append(f"{mark} {_content(schema, self._dropped, char)} {mark}")
            if schema == ANY_STRING:
                spellings.append(f"/{quote * 3}({quote}{{0,2}}{char})*{quote * 3}/")
        if self._own_quotes:
            left, right = map(literal, self._own_quotes)
            spellings.append(f"{left} ({_content(schema, self._dropped)} & {self._rules.without(right)}) {right}")
        return self._rules.terminal(either(spellings))


def _content(schema: Schema, dropped: set[str], char: str = "(?s:.)") -> str:
    """Return a terminal expression for the text of a string outside JSON. The regex ``char`` matches one character."""
    limits = [f"/{char}{{{int(schema.get('minLength', 0))},{schema.get('maxLength', '')}}}/"]
    if "pattern" in schema:
        if parts := _ANCHORS.fullmatch(schema["pattern"]):
            limits.append(f"({'' if parts[1] else 'TEXT'} /{respelled(parts[2])}/ {'' if parts[3] else 'TEXT'})")
        else:
            dropped.add("pattern")
    dropped.update(schema.keys() & {"format"})
    return f"({' & '.join(limits)})"


class TagSyntax:
    """Writes the rules for arguments that each have their own markup: the notations "tags", "pairs" and "elements".

    Every terminal for markup includes the whitespace before it.
    """

    def __init__(self, rules: Rules, dropped: set[str], form: ToolFormat, json_syntax: JsonSyntax) -> None:
        self._rules = rules
        self._dropped = dropped
        self._form = form
        self._json = json_syntax
        self._string_type = re.search(r"\(\?P<string>(\w+)\)", form.parameter)
        self._values = json_syntax if self._string_type else LiteralSyntax(rules, dropped)

    def arguments(self, shapes: Sequence[ObjectShape], name: str) -> str:
        """Return an expression for the arguments of the tool ``name``, and the markup that ends the call."""
        form = self._form
        marks = (form.end, form.closer) if form.notation == "tags" else (form.end or form.closer,)
        ends = either(regex(pattern_of(mark), name=re.escape(name)) for mark in marks if mark)
        end = ends and self._rules.terminal(f"W? {ends}")
        return either(
            _members(self._rules, shape, lambda keys, value: self._member(keys, value, end), "", end or "w")
            for shape in shapes
        )

    def _member(self, keys: _Keys, shape: ValueShape, end: str = "") -> _Member:
        """Return one argument. ``end`` is the terminal that ends the call, or "" inside a nested element."""
        form, rules = self._form, self._rules
        key = re.escape(keys) if isinstance(keys, str) else _PLAIN_KEY
        closing = re.escape(form.parameter_end.strip()).replace(KEY_SLOT, key)
        close = closing and rules.terminal(regex(closing))
        spaced_close = close and rules.terminal(f"W? {close}")
        if form.escapes == "backslash" and form.quotes[0]:
            strings, release = (quoted := self._values.strings(shape)) and f"{quoted} {spaced_close}", ""
        else:
            strings, release = self._strings(shape, close, end)
        others = [(scalars := self._values.scalars(shape)) and f"w {scalars} {spaced_close}"]
        if shape.arrays or shape.objects:
            others.append(rules.recursive((self, shape, close), lambda: self._containers(shape, close, spaced_close)))
        string_key = self._opening(keys, is_string=True)
        other = either(others) and f"{self._opening(keys, is_string=False)} {rules.rule(either(others))}"
        return _Member(either([strings and f"{string_key} {strings}", other]), release and f"{string_key} {release}")

    def _opening(self, keys: _Keys, *, is_string: bool) -> str:
        """Return a terminal for the markup before a value. If that markup names a type, it must be the right one."""
        pattern, kind = self._form.parameter, ""
        if self._string_type:
            word = self._string_type[1]
            kind = word if is_string else f"[a-z--{word[0]}][a-z]{{1,9}}"
        if isinstance(keys, str):
            return self._rules.terminal(f"W? {regex(pattern, key=re.escape(keys), string=kind, json=kind)}")
        excluded = f" & ~{either(self._opening(key, is_string=is_string) for key in keys)}" if keys else ""
        undeclared = regex(pattern, key=r"(?:[\w.$-]|[^\x00-\x7f])+", string=kind, json=kind)
        return self._rules.terminal(f"(W? {self._rules.terminal(undeclared)}){excluded}")

    def _containers(self, shape: ValueShape, close: str, spaced_close: str) -> str:
        if self._form.notation == "elements":
            arrays = (_items(each, lambda item: self._member("item", item).whole, "") for each in shape.arrays)
            objects = (_members(self._rules, each, self._member, "", spaced_close) for each in shape.objects)
            return either([*(f"{items} {spaced_close}" for items in arrays), *objects])
        if self._form.escapes == "xml" and close:  # Entities hide the quotes of the nested JSON.
            return self._rules.terminal(rf"W? /[\[{{]/ {self._rules.without(close)} {close}")
        return f"w {self._values.containers(shape)} {spaced_close}"

    def _strings(self, shape: ValueShape, close: str, end: str) -> tuple[str, str]:
        """Return the expression for a shape's unescaped strings with their closing markup, and its release."""
        form, rules = self._form, self._rules
        text, release = self._free_text(close, end)
        if ANY_STRING in shape.strings:
            return rules.terminal(f"{text} {close}"), release
        constants = [each for each in shape.constants if isinstance(each, str)]
        if form.escapes == "xml":
            constants = [html.escape(each) for each in constants]
        body = rules.without(close) if close and release else text
        limited = (f"({_content(each, self._dropped)} & {body})" for each in shape.strings)
        if not (value := either([*(literal(each) or '""' for each in constants), *limited])):
            return "", ""
        value = rules.terminal(value)
        if form.quotes[0]:
            value = either([value, f"{literal(form.quotes[0])} {value} {literal(form.quotes[1])}"])
        if form.padded:  # The parser strips one line break at each end, which must not count as part of the value.
            value = rf'("\n" {value} "\n" | "\n"? ({value} & ~("\n" TEXT | TEXT "\n")) "\n"?)'
        return rules.terminal(f"{value} {close}"), ""

    def _free_text(self, close: str, end: str) -> tuple[str, str]:
        """Return a terminal for a string without markup, and the release for one that contains markup."""
        form, rules = self._form, self._rules
        opening = rules.terminal(regex(form.parameter, key=_PLAIN_KEY))
        if not close:
            first = literal((form.parameter_end or form.end or "\n")[0])
            text = rules.without(first)
            rest = rules.terminal(f"({first} TEXT) & ~(W? {either([opening, end])} TEXT)")
            return text, f"{text} {rest}"
        if form.notation == "elements":
            any_tag = re.escape(form.parameter_end).replace(f"/{KEY_SLOT}", "[^<>]+")
            return rules.without(regex(any_tag)), ""
        if form.escapes == "xml":
            return rules.without(close), ""
        # An XML document may use an element of the same name with other attributes.
        element = re.fullmatch(r"</(\w+)>", form.parameter_end)
        markup = either([opening if form.notation == "tags" else "", end, literal(f"<{element[1]}") if element else ""])
        text = rules.without(either([close, markup]))
        releases = [markup and rules.terminal(f"{text} {markup} TEXT")]
        if form.parameter.startswith("<") and (form.end or form.closer).startswith("<"):
            stray = rules.terminal(r"W? /[^\s<]/ TEXT")
            releases.append(f"{rules.terminal(f'{text} {close}')} {stray}")
        return text, either(releases) and rules.rule(either(releases))
