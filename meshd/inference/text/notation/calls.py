"""Infers a tool-call format from the markup around rendered calls. This module does no I/O.

Markup that precedes both the first and the second call opens a single call. The remaining markup opens the section that
contains all calls. Closing markup is classified in the same way.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from meshd.inference.text.notation.arguments import LAST, ArgumentSyntaxCandidate, argument_candidates
from meshd.inference.text.notation.markup import TAG, fixed_start, pattern_of, split_end, split_start
from meshd.inference.text.tool_formats import ID_SLOT, JSON_CALL_HEAD, NAME_PATTERN, NAME_SLOT, ToolFormat

# A grammar that forces a tool call uses this call id. A constant is enough, because meshd generates the ids that
# clients see.
_FORCED_ID: Final = "call00001"
# This matches an optional JSON code fence and opening list bracket at the end of a text.
_LIST_START: Final = re.compile(r"\s*(```json)?\s*(\[)?\Z")


@dataclass(frozen=True, slots=True)
class RenderedCalls:
    """Sample tool calls as a chat template renders them, with placeholders for tool names and call ids.

    ``one`` and ``two`` hold a single call and two parallel calls. A sample is empty if the template rejects it.
    """

    one: str
    two: str
    with_strings: str
    without_arguments: str
    separator: str
    """The markup between the assistant's text and a tool call that follows it."""


@dataclass(frozen=True, slots=True)
class _Layout:
    """The markup that delimits tool calls.

    ``around`` encloses the whole list of calls, ``start`` and ``end`` enclose each call, and ``joint`` separates two
    calls.
    """

    around: tuple[str, str]
    start: str
    end: str
    joint: str | None


def format_candidates(calls: RenderedCalls) -> Iterator[ToolFormat]:
    """Yield the tool-call formats that are consistent with the rendered sample calls, the most likely one first."""
    for candidate in argument_candidates(calls.one, calls.with_strings):
        if candidate.enclosing is not None:
            yield _of_objects(candidate.form, candidate.enclosing, _layout(calls, *candidate.span))
        elif 0 <= (name_at := calls.one.find(NAME_SLOT)) < candidate.span[0]:
            yield from _with_headers(calls, candidate, name_at)


def _layout(calls: RenderedCalls, begin: int, end: int) -> _Layout:
    """Work out which markup encloses each tool call, and which encloses the whole list of calls.

    ``begin`` and ``end`` locate the call's body in the sample with one call, which is compared with the sample with
    two.
    """
    before = calls.one[:begin]
    after = calls.one[end:]
    if calls.two.count(LAST) < 2:
        if before.rstrip().endswith("[") and after.lstrip().startswith("]"):
            return _Layout((before, after), "", "", None)
        return _Layout(("", ""), before, after, None)
    shift = calls.two.rindex(LAST) - calls.one.rindex(LAST)
    gap = calls.two[end : begin + shift]
    after = calls.two[end + shift :]
    opening, start = split_end(before, gap)
    gap = split_end(gap, start)[0]
    ending, closing = split_start(after, gap)
    return _Layout((opening, closing), start, ending, split_start(gap, ending)[1])


def _section(opening: str, closing: str) -> tuple[str, str]:
    """Strip list brackets and code fences from the markup that opens and closes a list of tool calls.

    The parser accepts those in every format, so they need not be part of the delimiters.
    """
    opener = opening.strip()
    closer = closing.strip()
    listed = _LIST_START.search(opener, 1)
    if listed is None:
        return opener, closer
    closer = closer.removeprefix("]" if listed[2] else "").lstrip().removeprefix("```" if listed[1] else "")
    return opener[: listed.start()], closer.lstrip()


def _forced(form: ToolFormat, layout: _Layout, head: str, tail: str = "") -> ToolFormat:
    """Return ``form`` with the text that must surround the arguments when a grammar forces a tool call."""
    head = (layout.start + head).replace(ID_SLOT, _FORCED_ID)
    around = (layout.around[0].lstrip("\n"), layout.around[1])
    return replace(
        form, head=head, tail=tail + layout.end.replace(ID_SLOT, _FORCED_ID), joint=layout.joint, around=around
    )


def _of_objects(form: ToolFormat, call: dict[str, Any], layout: _Layout) -> ToolFormat:
    """Return the format whose calls are JSON objects like ``call``."""
    head = _object_start(call[form.wrapper_key] if form.wrapper_key else call, form.arguments_key)
    if form.wrapper_key:
        head = _object_start(call, form.wrapper_key) + head
    form = _forced(form, layout, head, "}}" if form.wrapper_key else "}")
    opener, closer = _section(*layout.around)
    start = layout.start.strip()
    if not opener and fixed_start(start) == start:
        opener, closer = _section(start, layout.end)
        return replace(form, opener=opener, closer=closer, bare="" if opener else "{")
    form = replace(form, opener=opener, closer=closer, bare=fixed_start(start), end=layout.end.strip())
    return replace(form, header=pattern_of(start) + r"(?=\s*+\{)" if start else "")


def _object_start(fields: dict[str, Any], last: str) -> str:
    """Serialise a JSON tool call up to the point where the value of the key ``last`` begins.

    The tool name is placed before that key, so that the arguments can be streamed.
    """
    before = list(fields)[: list(fields).index(last)]
    kept = {key: value for key, value in fields.items() if key in before or value == NAME_SLOT}
    text = json.dumps({**kept, last: 0}, ensure_ascii=False).removesuffix("0}")
    for slot in (NAME_SLOT, ID_SLOT):
        text = text.replace(json.dumps(slot).strip('"'), slot)
    return text


def _with_headers(calls: RenderedCalls, candidate: ArgumentSyntaxCandidate, name_at: int) -> Iterator[ToolFormat]:
    """Yield the candidate formats in which a call consists of a header with the tool name, followed by the arguments."""
    layout = _layout(calls, name_at, candidate.span[1])
    after_name = calls.one[name_at + 1 : candidate.span[0]]
    form = _forced(candidate.form, layout, NAME_SLOT + after_name)
    form, before_name = _with_opener(form, layout, calls.separator)
    # A grammar can constrain arguments only if they are JSON. A forced call therefore uses the form {"name": ...,
    # "arguments": ...}, in which models generate JSON arguments most reliably.
    if form.parameter and form.opener and form.bare and form.closer:
        form = replace(form, head=JSON_CALL_HEAD, tail="}", around=(f"{form.opener}\n", f"\n{form.closer}"))
        form = replace(form, joint=None if form.joint is None else "\n")
    elif form.notation == "literal" and layout.around[0].endswith("[") and not before_name:
        form = replace(form, head=JSON_CALL_HEAD, tail="}")
    named = (pattern_of(before_name) + r"\s*+" if before_name else "") + NAME_PATTERN + r"\s*+"
    rest = pattern_of(after_name)
    if not (form.parameter and after_name.rstrip().endswith(">")):
        ends = [re.escape(end) for end in (fixed_start(form.end),) if end and form.parameter]
        rest += r"(?=\s*+(?:" + "|".join(dict.fromkeys([candidate.start, r"\{", *ends])) + "))"
    yield replace(form, header=named + rest)
    empty = calls.without_arguments.partition(NAME_SLOT)[2].removesuffix(layout.around[1]).removesuffix(form.closer)
    if split_start(empty, after_name)[1].strip():
        yield replace(form, header=f"{named}(?:{rest}|(?P<empty>{pattern_of(empty)}))")


def _with_opener(form: ToolFormat, layout: _Layout, separator: str) -> tuple[ToolFormat, str]:
    """Return ``form`` with its call delimiters set, and the markup between the opener and the tool name."""
    opener, closer = _section(*layout.around)
    start = layout.start.strip()
    end = layout.end.strip()
    separator = separator or (layout.joint or "").strip(" \n,;")
    if not opener:
        first_tag = TAG.match(fixed_start(start))
        last_tags = TAG.findall(end)
        # The generation prompt already contains the markup that opens the first tool call.
        if not start or (separator and not start.startswith(("<", "["))):
            return replace(form, opener=separator, closer=closer, end=end, leading=fixed_start(start)), start
        opener = first_tag[0] if first_tag else fixed_start(start)
        start = start.removeprefix(opener).lstrip()
        if start and not closer and len(last_tags) > 1 and end.endswith(last_tags[-1]):
            closer = last_tags[-1]
            end = end.removesuffix(closer).rstrip()
    bare = fixed_start(start).rstrip('"')
    is_sure_sign = "<" in bare and re.search(r"\w", bare) and (closer or layout.around[0].strip())
    return replace(form, opener=opener, closer=closer, end=end, bare=bare if is_sure_sign else ""), start
