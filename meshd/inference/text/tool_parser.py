"""The streaming parser that splits an answer into content, reasoning and tool calls. Pure.

It is a recursive descent of generators, which yield while they lack text. So the division into pieces cannot change the result.
JSON arguments are passed on as they arrive; other notations are converted when the call is complete. Markup that turns out to be
no call is returned as content. No text makes the parser raise.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from meshd.inference.text.detokenize import Reasoning, overlap
from meshd.inference.text.tool_formats import GEMMA_QUOTE, HARMONY, LLAMA, ToolFormat

TOOL_NAME: Final = re.compile(r"[\w.:/-]{1,128}")
_RECIPIENT: Final = re.compile(rf"to=(?:functions\.)?({TOOL_NAME.pattern})")
_PARAMETER: Final = re.compile(r"<parameter=([^<>]*)>\n?(.*?)\n?(?:</parameter>|\Z)", re.DOTALL)
_BARE_KEY: Final = re.compile(r"(?<=[{,])([^{}\[\],:\"]+):")

_T = TypeVar("_T")
_Parse = Generator[None, None, _T]
_Sink = Callable[[str], object]


@dataclass(slots=True)
class CallDelta:
    """A piece of the call number ``index``. Only its first piece has the ``name``."""

    index: int
    name: str = ""
    arguments: str = ""


@dataclass(slots=True)
class MessageDelta:
    """What became certain with a piece of text."""

    content: str = ""
    reasoning: str = ""
    calls: list[CallDelta] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.content or self.reasoning or self.calls)

    def extend(self, more: MessageDelta) -> None:
        """Append the next piece."""
        self.content += more.content
        self.reasoning += more.reasoning
        for call in more.calls:
            if call.name:
                self.calls.append(call)
            else:
                self.calls[-1].arguments += call.arguments


class _Scanner:
    """Text that is still arriving. ``taken`` collects what is consumed."""

    def __init__(self) -> None:
        self.text = ""
        self.ended = False
        self.taken: list[str] = []

    def take(self, count: int) -> str:
        self.taken.append(self.text[:count])
        self.text = self.text[count:]
        return self.taken[-1]

    def sees(self, literal: str) -> _Parse[bool]:
        """Whether ``literal`` comes next, after whitespace."""
        while len(ahead := self.text.lstrip()) < len(literal) and literal.startswith(ahead) and not self.ended:
            yield
        return ahead.startswith(literal)

    def accept(self, literal: str) -> _Parse[bool]:
        """Consume ``literal`` if it comes next."""
        if found := (yield from self.sees(literal)):
            self.take(self.text.index(literal) + len(literal))
        return found

    def until(self, sink: _Sink, *marks: str) -> _Parse[str]:
        """Pass on the text before the first mark, then consume and return that mark; "" at the end of the answer."""
        while not (found := [(at, mark) for mark in marks if (at := self.text.find(mark)) >= 0]):
            held = 0 if self.ended else max((overlap(self.text, mark) for mark in marks), default=0)
            sink(self.take(len(self.text) - held))
            if self.ended:
                return ""
            yield
        at, mark = min(found)
        sink(self.take(at))
        return self.take(len(mark))

    def before(self, *marks: str) -> _Parse[tuple[str, str]]:
        """Return the text before the first mark, and that mark."""
        parts: list[str] = []
        mark = yield from self.until(parts.append, *marks)
        return "".join(parts), mark

    def json(self, sink: _Sink) -> _Parse[None]:
        """Pass on one JSON value, found by its quotes and brackets. A tag outside of strings ends an unclosed one."""
        yield from self.sees("{")
        self.take(len(self.text) - len(self.text.lstrip()))
        depth, quoted, escaped = 0, False, False
        while self.text or not self.ended:
            for at, char in enumerate(self.text):
                if quoted:
                    quoted, escaped = escaped or char != '"', not escaped and char == "\\"
                elif char == "<" or (depth == 0 and char in ",}]"):
                    sink(self.take(at))
                    return
                else:
                    quoted = char == '"'
                    depth += (char in "{[") - (char in "}]")
                if depth == 0 and not quoted and char in '"}]':
                    sink(self.take(at + 1))
                    return
            sink(self.take(len(self.text)))
            if not self.ended:
                yield

    def value(self) -> _Parse[Any]:
        """Return one JSON value; None if it is damaged."""
        parts: list[str] = []
        yield from self.json(parts.append)
        return _loads("".join(parts), None)


class MessageParser:
    """Parses one answer. ``tools`` maps names to the schemas of their arguments.

    Without ``parallel``, calls after the first are dropped. A ``structured`` answer is either calls or content, so markup inside
    its content is text.
    """

    def __init__(
        self,
        form: ToolFormat,
        tools: Mapping[str, Mapping[str, Any]],
        reasoning: Reasoning | None = None,
        *,
        parallel: bool = True,
        structured: bool = False,
    ) -> None:
        self.calls = 0
        self._form = form
        self._tools = tools
        self._reasoning = reasoning
        self._parallel = parallel
        self._structured = structured
        self._in = _Scanner()
        self._out = MessageDelta()
        self._space = ""  # held back: whitespace before a call is no content
        self._steps = self._channels() if form == HARMONY else self._answer()

    def push(self, text: str, *, last: bool = False) -> MessageDelta:
        """Take more text. The ``last`` piece releases all that was held back."""
        out = self._out = MessageDelta()
        if self._reasoning is not None:
            thought, text = self._reasoning.push(text)
            more, rest = self._reasoning.finish() if last else ("", "")
            out.reasoning, text = thought + more, text + rest
        self._in.text += text
        self._in.ended = last
        next(self._steps, None)
        if not self._parallel:
            out.calls = [call for call in out.calls if call.index == 0]
        return out

    # --- output -------------------------------------------------------------------------------------------------------

    def _content(self, text: str) -> None:
        self._out.content += text

    def _prose(self, text: str) -> None:
        text = self._space + text
        self._content(text.rstrip())
        self._space = text[len(text.rstrip()) :]

    def _thought(self, text: str) -> None:
        self._out.reasoning += text

    def _begin(self, name: str, arguments: str = "") -> None:
        self._out.calls.append(CallDelta(self.calls, name, arguments))
        self.calls += 1

    def _arguments(self, text: str) -> None:
        if self._out.calls:
            self._out.calls[-1].arguments += text
        elif text:
            self._out.calls.append(CallDelta(self.calls - 1, arguments=text))

    # --- notations ----------------------------------------------------------------------------------------------------

    def _answer(self) -> _Parse[None]:
        scan, opener = self._in, self._form.opener
        if self._tools and self._form == LLAMA and (yield from scan.sees("{")):
            yield from self._block("")
        if self._tools and (not self._structured or (yield from scan.sees(opener))):
            while (yield from scan.until(self._prose, opener)):
                yield from self._block(opener)
        self._content("" if self.calls else self._space)
        yield from scan.until(self._content)

    def _block(self, opener: str) -> _Parse[None]:
        """The calls after an opener."""
        scan, before = self._in, self.calls
        scan.taken = [opener]
        listed = yield from scan.accept("[")
        if (yield from scan.sees("{")):
            while (yield from scan.accept("{")):
                yield from self._json_call(marked=bool(opener))
                yield from scan.accept("," if listed else ";")
            yield from scan.accept("]")
        elif (yield from scan.accept("<function=")):
            yield from self._xml_call()
        elif (yield from scan.accept("call:")):
            yield from self._gemma_call()
        elif not self._form.closer:
            yield from self._mistral_call()
        if self.calls > before:
            closed = yield from scan.accept(self._form.closer)
            if not closed and self._form.closer.startswith(scan.text.lstrip()):  # the answer ends inside the tag
                scan.take(len(scan.text))
        elif not (self._structured and opener):  # under a grammar, it is a call that was cut off
            self._prose("".join(scan.taken))

    def _json_call(self, *, marked: bool) -> _Parse[None]:
        """``{"name": …, "arguments": …}`` in any order. Without an opener, it needs arguments and a known name."""
        scan, name, arguments, begun = self._in, "", None, False
        while (yield from scan.sees('"')):
            key = yield from scan.value()
            yield from scan.accept(":")
            if key not in ("arguments", "parameters") or begun:
                value = yield from scan.value()
                if key == "name" and isinstance(value, str) and TOOL_NAME.fullmatch(value):
                    name = value if marked or value in self._tools else ""
            elif name and (yield from scan.sees("{")):
                begun = True
                self._begin(name)
                yield from scan.json(self._arguments)
            else:
                arguments = yield from scan.value()
            yield from scan.accept(",")
        if (yield from scan.accept("}")) and name and not begun and (marked or arguments is not None):
            self._begin(name, _dumps((_loads(arguments, arguments) if isinstance(arguments, str) else arguments) or {}))

    def _mistral_call(self) -> _Parse[None]:
        """``name[CALL_ID]id[ARGS]{…}``, with or without the id."""
        head, mark = yield from self._in.before("[ARGS]")
        name = head.partition("[CALL_ID]")[0].strip()
        if mark and TOOL_NAME.fullmatch(name):
            self._begin(name)
            yield from self._in.json(self._arguments)

    def _xml_call(self) -> _Parse[None]:
        """``<function=name><parameter=key>value</parameter></function>``. The schema decides which values are strings."""
        text, mark = yield from self._in.before("</function>")
        name, _, body = text.partition(">")
        if mark and TOOL_NAME.fullmatch(name):
            declared = self._tools.get(name, {}).get("properties", {})
            self._begin(name, _dumps({key: _typed(raw, declared.get(key)) for key, raw in _PARAMETER.findall(body)}))

    def _gemma_call(self) -> _Parse[None]:
        """``call:name{key:<|"|>text<|"|>}``, or JSON where a grammar forced the call."""
        scan = self._in
        name, mark = yield from scan.before("{")
        if not mark or not TOOL_NAME.fullmatch(name):
            return
        if (yield from scan.sees('"')):
            self._begin(name)
            scan.text = "{" + scan.text
            yield from scan.json(self._arguments)
            return
        text, mark = yield from scan.before("<tool_call|>")
        converted = "".join(
            _dumps(part) if at % 2 else _BARE_KEY.sub(lambda key: _dumps(key[1].strip()) + ":", part)
            for at, part in enumerate(("{" + text).split(GEMMA_QUOTE))
        )
        if (arguments := _loads(converted, None)) is not None:
            self._begin(name, _dumps(arguments))

    def _channels(self) -> _Parse[None]:
        """Harmony: each message has a header that names its channel, and the recipient of a call."""
        scan = self._in
        while True:
            header, mark = yield from scan.before("<|message|>")
            if not mark:
                self._content("" if "<|" in header else header)
                return
            if self._tools and (recipient := _RECIPIENT.search(header)):
                self._begin(recipient[1])
                yield from scan.json(self._arguments)
            elif "analysis" in header:
                yield from scan.until(self._thought, "<|end|>")
            else:
                yield from scan.until(self._content, *(() if self._structured else ("<|end|>",)))


def _typed(raw: str, schema: object) -> object:
    """The value of a parameter that was written without quotes."""
    options = schema.get("anyOf", [schema]) if isinstance(schema, dict) else []
    types = str([each.get("type") for each in options if isinstance(each, dict)] if isinstance(options, list) else [])
    value = _loads({"True": "true", "False": "false", "None": "null"}.get(raw, raw), raw)
    return raw if "string" in types and not (value is None and "null" in types) else value


def _loads(text: str, default: object) -> Any:
    """The value of JSON text, if it can be written as JSON in UTF-8 again."""
    try:
        value = json.loads(text, strict=False)
        _dumps([value]).encode()
    except (ValueError, RecursionError):
        return default
    return value


def _dumps(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, allow_nan=False)
