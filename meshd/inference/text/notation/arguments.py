"""Infers the argument syntax from a rendered tool call. This module does no I/O."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from meshd.inference.text.notation.markup import TAG, between, fixed_start, pattern_of, split_end, split_start
from meshd.inference.text.tool_formats import KEY_PATTERN, KEY_SLOT, NAME_SLOT, ToolFormat

# The sample tool calls use these made-up argument names, which are easy to find in a template's output.
KEYS: Final = ("heronbeak", "heronwing")
# These distinctive numbers are the values of a sample call's first and last argument.
FIRST: Final = "73101"
LAST: Final = "73102"
NUMBERS: Final = {KEYS[0]: int(FIRST), KEYS[1]: int(LAST)}
"""Numeric test arguments, which no tool-call format quotes or escapes."""
STRINGS: Final = {KEYS[0]: f"{FIRST}<&\n{FIRST}", KEYS[1]: LAST}
"""String test arguments, which reveal whether a format uses quotes or escapes."""

# Candidate formats are built by filling in this empty tool-call format.
_BLANK: Final = ToolFormat("", "", "", "")
# This matches a sample call's arguments together with the parentheses or braces around them.
_BRACKETS: Final = re.compile(rf"[({{][^({{]*?{KEYS[0]}.*?{LAST}['\"]?\s*[)}}]", re.DOTALL)
# This regex captures an argument name that has no spaces or markup in it.
_PLAIN_KEY: Final = r"(?P<key>[\w.$-]{1,128}+)"
# This matches the start of an XML attribute, up to its opening quote, at the end of a text.
_ATTRIBUTE: Final = re.compile(r' \w+="\Z')


@dataclass(frozen=True, slots=True)
class ArgumentSyntaxCandidate:
    """One possible syntax for the arguments of a rendered tool call.

    ``form`` is a tool-call format in which only the argument fields are set. ``span`` locates the arguments in the
    rendered call, and the regex ``start`` matches their beginning. If the whole call is one JSON object, ``enclosing``
    holds that object.
    """

    form: ToolFormat
    span: tuple[int, int]
    start: str = r"\{"
    enclosing: dict[str, Any] | None = None


def argument_candidates(call: str, with_strings: str) -> Iterator[ArgumentSyntaxCandidate]:
    """Yield the argument syntaxes that are consistent with two rendered sample calls.

    ``call`` was rendered with the arguments `NUMBERS`, and ``with_strings`` with the arguments `STRINGS`.
    """
    yield from _in_object(call)
    before = between(with_strings, KEYS[0], FIRST)
    after = between(with_strings.partition(FIRST)[2], FIRST, KEYS[1])
    quotes = (
        split_start(before, between(call, KEYS[0], FIRST))[1].strip(),
        split_end(after, between(call, FIRST, KEYS[1]))[0].strip(),
    )
    form = replace(_BLANK, quotes=quotes) if all(quotes) else _BLANK
    written = between(with_strings, FIRST, FIRST)
    form = replace(form, escapes="xml" if "&amp;" in written else "none" if "\n" in written else "backslash")
    if found := _BRACKETS.search(call):
        yield ArgumentSyntaxCandidate(_BLANK, found.span())
        yield ArgumentSyntaxCandidate(replace(form, notation="literal"), found.span(), "[({]")
    yield from _one_by_one(call, form, before)


def _in_object(call: str) -> Iterator[ArgumentSyntaxCandidate]:
    """Yield a candidate if the call contains a JSON object with both the tool name and the arguments."""
    for brace in re.finditer(r"\{", call.partition(NAME_SLOT)[0]):
        try:
            whole, end = json.JSONDecoder(strict=False).raw_decode(call, brace.start())
        except (ValueError, RecursionError):
            continue
        for wrapper, fields in (("", whole), *whole.items()):
            if isinstance(fields, dict):
                name = next((key for key, value in fields.items() if value == NAME_SLOT), "")
                arguments = next((key for key, value in fields.items() if LAST in str(value)), "")
                if name and arguments:
                    form = replace(_BLANK, name_key=name, arguments_key=arguments, wrapper_key=wrapper)
                    yield ArgumentSyntaxCandidate(form, (brace.start(), end), enclosing=whole)
                    return


def _one_by_one(call: str, form: ToolFormat, before_string: str) -> Iterator[ArgumentSyntaxCandidate]:
    """Yield the candidates in which each argument has its own markup before the key, and before and after the value."""
    lead = call.partition(KEYS[0])[0]
    middle = between(call, KEYS[0], FIRST)
    gap = between(call, FIRST, KEYS[1]).replace(KEYS[0], KEY_SLOT)
    rest = call.partition(LAST)[2].replace(KEYS[1], KEY_SLOT)
    if not (middle and gap):
        return
    opening = split_end(lead.rpartition(NAME_SLOT)[2], gap)[1]
    # The argument is an XML attribute, so a leading quote here just closes the previous value or the tool name.
    if middle.endswith('"'):
        opening = opening.removeprefix('"').lstrip()
    gap = split_end(gap, opening)[0]
    closing = split_start(rest, gap)[0]
    comma = pattern_of(split_start(gap, closing)[1])
    span = (len(lead) - len(opening), call.index(LAST) + len(LAST) + len(closing.replace(KEY_SLOT, KEYS[1])))
    padded = middle.endswith("\n") and closing.startswith("\n")
    form = replace(form, parameter_end=closing.strip() or ("" if comma else gap), padded=padded)
    before_key = (rf"(?:{comma}\s*+)?+" if comma else "") + pattern_of(opening) + (r"\s*+" if opening else "")
    after_key = _before_value(middle, middle if all(form.quotes) else before_string)
    if not padded and (space := middle[len(middle.rstrip()) :]):
        after_key += f"(?:{re.escape(space)})?+"
    start = pattern_of(fixed_start(opening)) or r"(?<![\w.-])\w"
    if opening and TAG.search(closing) and KEY_SLOT not in closing:
        parameter = before_key + KEY_PATTERN + after_key
        yield ArgumentSyntaxCandidate(replace(form, notation="tags", parameter=parameter), span, start)
    form = replace(form, parameter=before_key + _PLAIN_KEY + " *+" * middle.startswith(" ") + after_key)
    yield ArgumentSyntaxCandidate(replace(form, notation="pairs"), span, start)
    if closing.endswith(f"</{KEY_SLOT}>"):
        yield ArgumentSyntaxCandidate(replace(form, notation="elements"), span, start)


def _before_value(of_number: str, of_string: str) -> str:
    """Return a regex for the markup between an argument's key and its value.

    That markup may name the value's type, which is detected by comparing the markup of a number with that of a string.
    """
    words = zip(re.finditer(r"\w+", of_number), re.findall(r"\w+", of_string), strict=False)
    for word, string in words:
        if word[0] != string:
            before = of_number[: word.start()]
            after = of_number[word.end() :]
            kind = rf"\s*+(?:(?P<string>{string})|(?P<json>\w++))"
            if attribute := _ATTRIBUTE.search(before):  # Models often omit the type attribute.
                kind = f'(?:{attribute[0]}{kind}")?'
                before = before[: attribute.start()]
            return rf"{pattern_of(before)}{kind}\s*+{pattern_of(after)}"
    return pattern_of(of_number)
