"""The streaming parser that splits a response into content, reasoning and tool calls. This module does no I/O.

It is a recursive descent parser over a `Scanner`, so chunk boundaries cannot affect the result, and it runs in linear
time. JSON arguments are streamed as they arrive, while other syntaxes are converted when the response ends. Markup that
turns out not to be a call is returned as text. The parser never raises on any input.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Any, Final

from meshd.inference.text.reasoning import opens_only_at_start
from meshd.inference.text.scanner import Parse, Scanner, Sink
from meshd.inference.text.tool_arguments import READERS, Schemas, dumps, loads
from meshd.inference.text.tool_formats import (
    DESCRIBED,
    HARMONY,
    HERMES,
    ID_SLOT,
    LLAMA,
    NAME_SLOT,
    SMOLLM3,
    TOOL_NAME,
    ToolFormat,
)

# This extracts the tool name from a message header in the Harmony format of GPT-OSS.
_RECIPIENT: Final = re.compile(rf"to=(?:functions\.)?({TOOL_NAME.pattern})")
# This matches tool-call opening delimiters that also occur in ordinary text, such as a code fence.
_AMBIGUOUS_OPENER: Final = re.compile(r"[ -/:-@\[-`{-~]*(?:json|python)?")
# This matches a Harmony header that calls one of the built-in tools of GPT-OSS.
_BUILT_IN: Final = re.compile(r"to=(?:python|container|browser)\b")
# After a tool call, at most this many non-whitespace characters are skipped in search of the next call. That allows for
# code fences and a sentence.
MAX_GAP_CHARS: Final = 100
# Some models put their calls between these delimiters instead of those of their format.
WRAPPERS: Final = {"```json": "```", "<tools>": "</tools>"}
# A JSON call may have these keys beside its name and its arguments.
CALL_METADATA_KEYS: Final = ("id", "type", "tool_call_id")


def accepted_formats(form: ToolFormat) -> tuple[ToolFormat, ...]:
    """Return the formats in which a model's calls are parsed.

    If its chat template cannot render tool calls, they include the Hermes format, which the prompt may have asked for.
    """
    return (form,) if form.shows == "all" or form in (DESCRIBED, SMOLLM3) else (HERMES, form)


def accepts_bare_json(form: ToolFormat) -> bool:
    """Whether a response in this format may begin with a JSON call that has no opening delimiter."""
    return form.sign == LLAMA.sign or any(each.opener == HERMES.opener for each in accepted_formats(form))


def is_ambiguous(opener: str) -> bool:
    """Whether a tool call's opening delimiter also occurs in ordinary text."""
    return bool(_AMBIGUOUS_OPENER.fullmatch(opener))


@dataclass(slots=True)
class CallDelta:
    """A streamed fragment of tool call number ``index``. Only the first fragment has the ``name``."""

    index: int
    name: str = ""
    arguments: str = ""


@dataclass(slots=True)
class MessageDelta:
    """The content, reasoning and tool calls that were parsed from one chunk of text."""

    content: str = ""
    reasoning: str = ""
    calls: list[CallDelta] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.content or self.reasoning or self.calls)


def joined(deltas: Iterable[MessageDelta]) -> MessageDelta:
    """Merge consecutive deltas into one."""
    parts = list(deltas)
    calls = _merged(call for part in parts for call in part.calls)
    return MessageDelta("".join(part.content for part in parts), "".join(part.reasoning for part in parts), calls)


def _merged(pieces: Iterable[CallDelta]) -> list[CallDelta]:
    calls = (list(run) for _, run in groupby(pieces, key=lambda piece: piece.index))
    return [CallDelta(call[0].index, call[0].name, "".join(piece.arguments for piece in call)) for call in calls]


class _Trimmed:
    """Forwards streamed text to ``sink``, and holds back trailing whitespace until more text follows.

    With ``strip``, leading whitespace is dropped.
    """

    def __init__(self, sink: Sink, *, strip: bool) -> None:
        self._sink = sink
        self._strip = strip
        self._space: list[str] = []

    def __call__(self, text: str) -> None:
        text = text.lstrip() if self._strip else text
        if shown := text.rstrip():
            self.flush()
            self._sink(shown)
            self._strip = False
        self._space.append(text[len(shown) :])

    def flush(self) -> None:
        self._sink("".join(self._space))
        self._space = []


class MessageParser:
    """Parses one streamed response into content, reasoning and tool calls.

    ``tools`` maps tool names to their argument schemas. ``think`` holds the model's reasoning tags, and ``opened``
    means that the prompt has already opened the reasoning block. Without ``parallel``, calls after the first are
    dropped. A ``structured`` response is either calls or content, so markup inside its content is plain text.

    If the model invents a tool result after its calls, ``over`` is set and the rest is dropped. If the template renders
    no calls, all text after a call is dropped, and a JSON object or more than `MAX_GAP_CHARS` characters count as an
    invented result.
    """

    def __init__(
        self,
        form: ToolFormat,
        tools: Schemas,
        think: tuple[str, str] | None = None,
        *,
        opened: bool = False,
        parallel: bool = True,
        structured: bool = False,
    ) -> None:
        self.calls = 0
        self.over = False
        self._ends_with_calls = form.shows != "all"
        self._form = form
        self._tools = tools
        self._think = think or ("", "")
        self._parallel = parallel
        self._structured = structured
        forms = accepted_formats(form)
        self._openers = {mark: each for each in forms for mark in (each.opener, each.bare) if mark and tools}
        self._in = Scanner()
        self._content: list[str] = []
        self._content_parts: list[str] = []  # This accumulates all content around the calls.
        self._reasoning: list[str] = []
        self._pieces: list[CallDelta] = []
        # Tool-call fragments in `_pieces` from this index on are held back, because they may turn out to be part of the
        # reasoning.
        self._tentative_from: int | None = None
        self._reasoning_end = ""  # This is the closing tag of the initial reasoning block, while that block is open.
        self._steps = self._channels() if form == HARMONY else self._answer(opened=opened)

    def push(self, text: str, *, last: bool = False) -> MessageDelta:
        """Append ``text``, and return the content, reasoning and tool calls that can now be parsed unambiguously.

        Set ``last`` for the final chunk, to flush all buffered text.
        """
        if self.over:
            return MessageDelta()
        self._in.feed(text, last=last)
        next(self._steps, None)
        out = MessageDelta("".join(self._content), "".join(self._reasoning))
        self._content.clear()
        self._reasoning.clear()
        if certain := self._pieces[: self._tentative_from]:
            out.calls = [call for call in _merged(certain) if self._parallel or call.index == 0]
            del self._pieces[: len(certain)]
            self._tentative_from = None if self._tentative_from is None else 0
        return out

    def _say(self, text: str) -> None:
        self._content.append(text)
        self._content_parts.append(text)

    def _begin(self, name: str, arguments: str = "") -> None:
        self._pieces.append(CallDelta(self.calls, name, arguments))
        self.calls += 1

    def _arguments(self, text: str) -> None:
        if text:
            self._pieces.append(CallDelta(self.calls - 1, arguments=text))

    # --- reasoning and content ----------------------------------------------------------------------------------------

    def _answer(self, *, opened: bool) -> Parse[None]:
        scan, (begin, end) = self._in, self._think
        if opened or (yield from scan.accept(begin)):
            self._reasoning_end = end
            yield from self._parse_reasoning()
            self._reasoning_end = ""
        elif (yield from scan.accept(end)):
            yield from self._skip_space()
        prose = _Trimmed(self._say, strip=False)
        if not (yield from scan.accept(*self._form.text_starts)) and (yield from scan.sees(*self._first_marks())):
            yield from self._block(self._form, "", prose)
        elif self._tools and not self._structured:
            yield from self._wrapped_calls()
        if not self._structured or (self._openers and (yield from scan.sees(*self._openers))):
            yield from self._prose(prose if self._tools else self._content.append)
        if not self.calls:
            prose.flush()
        elif self._ends_with_calls and "".join(self._content_parts).count("```") % 2:
            # Close the open code fence, because the model's closing fence was dropped with the text after the call.
            self._say("\n```")
        if not self.over:
            yield from scan.until(self._content.append)

    def _first_marks(self) -> list[str]:
        """Return the prefixes that signal a tool call at the start of a response, even without the opening delimiter."""
        form = self._form
        if form.leading is not None:
            return [form.leading + name for name in self._tools]
        is_bare = form.sign == LLAMA.sign if self._structured else accepts_bare_json(form)
        return ["{"] if self._tools and is_bare else []

    def _skip_space(self) -> Parse[None]:
        yield from self._in.peek()
        self._in.take(self._in.at)

    def _prose(self, sink: Sink) -> Parse[None]:
        """Parse the response's content, which goes to ``sink``, and any tool calls in it."""
        scan = self._in
        marks = (*self._openers, *(() if opens_only_at_start(self._think[0]) else self._think), *self._form.noise)
        while not self.over:
            if self.calls and self._ends_with_calls:
                mark = yield from self._skip_gap()
                self.over = not mark and bool((yield from scan.peek()))
            else:
                mark = yield from scan.until(sink, *marks, self._form.result if self.calls else "")
                self.over = mark == self._form.result
            if self.over or not mark:
                return
            if mark in self._openers:
                yield from self._block(self._openers[mark], mark, sink)
            elif (yield from scan.accept(mark)) == self._think[0]:
                yield from self._parse_reasoning()

    def _skip_gap(self) -> Parse[str]:
        """Discard the text after a tool call, and return the delimiter that opens the next call.

        Returns an empty string if a tool result or the end of the response comes first, or after `MAX_GAP_CHARS`
        characters.
        """
        scan = self._in
        for _ in range(MAX_GAP_CHARS + 1):
            yield from self._skip_space()
            if mark := (yield from scan.sees(*self._openers)):
                return mark
            if (yield from scan.sees(self._form.result, "{")) or not (yield from scan.peek()):
                break
            scan.take(scan.at + 1)
        return ""

    def _parse_reasoning(self) -> Parse[None]:
        """Parse a reasoning block.

        Models sometimes forget to close the block before calling a tool, but they also rehearse calls inside it. Calls
        count as reasoning if the block closes after more reasoning, or if it closes and other calls follow at once.
        """
        scan, reasoning, before = self._in, _Trimmed(self._reasoning.append, strip=True), self.calls
        ends = (self._think[1], *(() if self._structured else self._form.noise))
        marks = (*ends, *(() if self._structured else self._openers))
        written: list[str] = []  # This collects all text from the first call on.
        between: list[str] = []  # This collects the text between and after the calls.
        self._tentative_from, after = len(self._pieces), ""
        mark = yield from scan.until(reasoning, *marks)
        while mark in self._openers and mark not in ends:
            yield from self._block(self._openers[mark], mark, between.append if self.calls > before else reasoning)
            if self.calls == before:
                mark = yield from scan.until(reasoning, *marks)
                continue
            after, mark = yield from scan.before(*marks)
            written += scan.taken
            between.append(after)
        yield from scan.accept(mark)
        if written and mark and (after.strip() or (yield from scan.sees(*self._openers))):
            self.calls, self._pieces, between = before, self._pieces[: self._tentative_from], written
        self._tentative_from = None
        reasoning("".join(between))
        yield from self._skip_space()

    # --- calls --------------------------------------------------------------------------------------------------------

    def _block(self, form: ToolFormat, mark: str, sink: Sink) -> Parse[None]:
        """Parse the tool calls that begin at the delimiter ``mark``.

        Text that is not a call goes to ``sink``. If the opener is missing, only known tool names are accepted.
        """
        scan = self._in
        before = self.calls
        has_opener = mark == form.opener
        marked = has_opener and not is_ambiguous(mark)
        joint = (form.joint or "").strip()
        scan.taken = []
        fenced = listed = ""
        if has_opener:
            yield from scan.accept(mark)
            fenced = yield from scan.accept("```json")
            if not form.header.startswith(re.escape("[")):
                listed = yield from scan.accept("[")
        begins_any_message = marked and form.leading is not None
        # The first ``settled`` items of ``scan.taken`` are markup or tool calls, and must not be emitted as text.
        settled = int(begins_any_message)
        is_sure = marked
        while (yield from self._call(form, marked=is_sure)):
            is_sure = marked and (bool(listed) or not self._ends_with_calls)
            yield from scan.accept("" if joint == form.opener else joint, "," if listed else ";")
            settled = len(scan.taken)
            if (yield from scan.sees(form.closer, form.opener, listed and "]")):
                break
        if not scan.taken:
            yield from scan.accept(mark)
        if self.calls > before and settled == len(scan.taken):
            yield from scan.accept(listed and "]")
            yield from scan.accept(fenced and "```")
            if not (yield from scan.accept(form.closer)) and scan.ended:
                yield from self._cut_tag(form.closer)
        elif self.calls and self._ends_with_calls and self._tentative_from is None:
            self.over = True
        elif not (self._structured and marked):
            # Emit the unparsed text. This is skipped under a grammar, where such text can only be a truncated call.
            sink("".join(scan.taken[settled:]))

    def _wrapped_calls(self) -> Parse[None]:
        """Parse content that consists only of JSON calls in `WRAPPERS`. Any other content is left unconsumed."""
        scan, calls, is_closed = self._in, [], False
        scan.taken = []
        while opener := (yield from scan.accept(*(each for each in WRAPPERS if each not in self._openers))):
            listed = yield from scan.accept("[")
            call = None
            while (yield from scan.accept("{")) and (call := (yield from self._wrapped_call())):
                calls.append(call)
                yield from scan.accept(",")
            yield from scan.accept(listed and "]")
            is_closed = bool(call and (yield from scan.accept(WRAPPERS[opener])))
            if not is_closed:
                break
        if is_closed and not (yield from scan.peek()):
            for name, arguments in calls:
                self._begin(name, arguments)
            yield from self._skip_space()
        else:
            scan.rewind()

    def _wrapped_call(self) -> Parse[tuple[str, str] | None]:
        """Parse the rest of a JSON object, and return its name and arguments if it is a call of an offered tool.

        Parsing stops at the first sign of other JSON, so that such a code block is still streamed.
        """
        scan, form, name, arguments = self._in, self._form, "", None
        while (yield from scan.sees('"')):
            key = yield from self._value()
            if key not in (*form.name_keys, *form.arguments_keys, *CALL_METADATA_KEYS):
                return None
            yield from scan.accept(":")
            value = yield from self._value()
            if key in form.arguments_keys:
                arguments = loads(value, None) if isinstance(value, str) else value
            elif key in form.name_keys and (name := str(value)) not in self._tools:
                return None
            yield from scan.accept(",")
        is_call = name and isinstance(arguments, dict) and (yield from scan.accept("}"))
        return (name, dumps(arguments)) if is_call else None

    def _cut_tag(self, tag: str) -> Parse[None]:
        """Consume a partial ``tag`` at the end of the response."""
        if tag.startswith(ahead := (yield from self._in.peek(len(tag) + 1))):
            self._in.take(self._in.at + len(ahead))

    def _call(self, form: ToolFormat, *, marked: bool) -> Parse[bool]:
        scan = self._in
        before = self.calls
        header = None
        is_object = (yield from scan.sees("{")) and not form.header.startswith(re.escape("{"))
        if form.header and not is_object and (not form.bare or (yield from scan.sees(form.bare))):
            header = yield from scan.match(form.header)
        if header and (name := header.groupdict().get("name")):
            if marked or name in self._tools or (form.bare and form.notation == "json"):
                if header.groupdict().get("empty"):
                    self._begin(name, "{}")
                else:
                    yield from self._named_call(replace(form, end=form.end.replace(NAME_SLOT, name)), name)
        elif (yield from scan.accept("{")):
            yield from self._json_call(form, marked=marked)
            yield from scan.accept(form.end if header else "")
        return self.calls > before

    def _named_call(self, form: ToolFormat, name: str) -> Parse[None]:
        """Parse the rest of a call after its header."""
        scan = self._in
        if form.notation == "json" or ((yield from scan.sees("{")) and (self._structured or form.parameter)):
            self._begin(name)
            yield from scan.json(self._arguments)
            yield from self._call_end(form.end)
            return
        yield from scan.rest()
        arguments, end = READERS[form.notation](scan.text, scan.at, form, name, self._tools)
        if arguments is None and self._reasoning_end and (at := scan.text.find(self._reasoning_end, scan.at, end)) >= 0:
            # The call is malformed and the reasoning block ends inside it, so treat it as reasoning text.
            end, self._reasoning_end = at, ""
        scan.take(end)
        if arguments is not None:
            self._begin(name, dumps(arguments))
            yield from self._call_end("" if form.parameter else form.end)

    def _call_end(self, end: str) -> Parse[None]:
        """Consume the markup ``end`` that closes a tool call, allowing whitespace and a preceding code fence."""
        if end and not end.startswith("```"):
            yield from self._in.accept("```")
        for word in end.replace(ID_SLOT, f" {ID_SLOT} ").split():
            if word == ID_SLOT:
                yield from self._in.match(r"[\w-]*(?=[^\w-])")
            else:
                yield from self._in.accept(word)

    def _json_call(self, form: ToolFormat, *, marked: bool) -> Parse[None]:
        """Parse a tool call of the form ``{"name": …, "arguments": …}``, with the keys in any order.

        Unless an opening delimiter has ``marked`` the object as a call, it must have arguments and a known tool name.
        """
        scan, name, arguments, begun = self._in, "", None, False
        while (yield from scan.sees('"')):
            key = yield from self._value()
            yield from scan.accept(":")
            if key and key == form.wrapper_key and (yield from scan.accept("{")):
                yield from self._json_call(replace(form, wrapper_key=""), marked=marked)
            elif key not in form.arguments_keys or begun:
                value = yield from self._value()
                if key in form.name_keys and isinstance(value, str) and TOOL_NAME.fullmatch(value):
                    name = value if marked or value in self._tools else ""
            elif name and (yield from scan.sees("{")):
                begun = True
                self._begin(name)
                yield from scan.json(self._arguments)
                if (yield from scan.peek()) not in ("", ",", "}", "]", "<"):
                    # An unescaped quote ended the arguments early. Appending the rest makes them invalid JSON instead
                    # of silently truncated.
                    yield from scan.until(self._arguments, form.closer, form.opener)
            else:
                arguments = yield from self._value(damaged=...)
            yield from scan.accept(",")
        if (yield from scan.accept("}")) and name and not begun and (marked or arguments is not None):
            arguments = loads(arguments or "{}", ...) if isinstance(arguments, str) else arguments
            if arguments is not ...:
                self._begin(name, dumps(arguments or {}))

    def _value(self, damaged: object = None) -> Parse[Any]:
        parts: list[str] = []
        yield from self._in.json(parts.append)
        return loads("".join(parts), damaged)

    def _channels(self) -> Parse[None]:
        """Parse the Harmony format, where each message has a header that names its channel, and the recipient of a call."""
        scan = self._in
        while True:
            header, mark = yield from scan.before("<|message|>")
            if not (yield from scan.accept(mark)):
                self._content.append("" if "<|" in header else header)
                return
            if self._tools and (recipient := _RECIPIENT.search(header)):
                self._begin(recipient[1])
                yield from scan.json(self._arguments)
            elif _BUILT_IN.search(header):  # Code for a built-in tool that the client did not offer is dropped.
                yield from scan.before("<|end|>")
            elif "analysis" in header:
                yield from scan.until(self._reasoning.append, "<|end|>")
            else:
                yield from scan.until(self._content.append, *(() if self._structured else ("<|end|>",)))
