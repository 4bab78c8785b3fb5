"""Parsers for tool-call arguments in syntaxes other than JSON. This module does no I/O.

Each parser gets the whole rest of the response, because only the text after a closing tag shows whether the tag is
markup or part of a value. It returns the arguments and the index after the call. For a malformed or truncated call it
returns None, never partial arguments, and the index that it reached, so that no text is parsed repeatedly.
"""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from meshd.inference.text.tool_formats import KEY_SLOT, ToolFormat

Schemas = Mapping[str, Mapping[str, Any]]
Arguments = tuple[dict[str, Any] | None, int]

_MAX_DEPTH: Final = 64  # A tool argument's value may be nested at most this deep.
# At most this many subschemas are visited to find a value's type, because schema references may form a cycle.
_MAX_OPTIONS: Final = 256
# This maps Python's constants, which models sometimes write, to their JSON spellings.
_PYTHON_WORDS: Final = {"True": "true", "False": "false", "None": "null"}
# This maps XML entity names to the characters that they stand for.
_ENTITIES: Final = {"lt": "<", "gt": ">", "amp": "&", "quot": '"', "#34": '"', "apos": "'", "#39": "'"}
_ENTITY: Final = re.compile(f"&({'|'.join(_ENTITIES)});")
# This maps Python types to JSON Schema type names.
JSON_TYPES: Final = {
    str: "string",
    bool: "boolean",
    int: "integer",
    float: "number",
    list: "array",
    dict: "object",
    type(None): "null",
}


def loads(text: str, default: object) -> Any:
    """Parse JSON text. Return ``default`` if it is invalid or cannot be serialised back to UTF-8 JSON."""
    try:
        value = json.loads(text, strict=False)
        dumps([value]).encode()
    except (ValueError, RecursionError):
        return default
    return value


def dumps(value: object) -> str:
    """Serialise a value to JSON for an API response."""
    return json.dumps(value, ensure_ascii=False, allow_nan=False)


# --- types ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Schema:
    """The subschema ``part`` of a tool's JSON schema ``root``, which may be malformed.

    It determines the type of an unquoted value, for example whether ``42`` is a number or a string.
    """

    part: object
    root: Mapping[str, Any]

    def _options(self) -> Iterator[Mapping[str, Any]]:
        waiting = [self.part]
        for _ in range(_MAX_OPTIONS):
            if waiting and isinstance(each := waiting.pop(), Mapping):
                yield each
                for key in ("anyOf", "oneOf", "allOf"):
                    waiting += each[key] if isinstance(each.get(key), list) else []
                match str(each.get("$ref")).split("/"):
                    case ["#", group, name] if isinstance(self.root.get(group), Mapping):
                        waiting.append(self.root[group].get(name))
            if not waiting:
                return

    def types(self) -> set[str]:
        found: set[str] = set()
        for each in self._options():
            named, listed = each.get("type", []), [each["const"]] if "const" in each else each.get("enum")
            found.update(map(str, named if isinstance(named, list) else [named]))
            found.update(JSON_TYPES.get(type(value), "") for value in (listed if isinstance(listed, list) else ()))
        return found | {"integer"} if "number" in found else found

    def properties(self) -> dict[str, object]:
        groups = (each.get("properties") for each in self._options())
        return {key: part for group in groups if isinstance(group, Mapping) for key, part in group.items()}

    def child(self, key: str) -> _Schema:
        return _Schema(self.properties().get(key), self.root)

    def item(self) -> _Schema:
        return _Schema({"anyOf": [each.get("items") for each in self._options()]}, self.root)

    def value(self, raw: str) -> object:
        """Convert an unquoted parameter value to the type that the schema expects."""
        types = self.types()
        value = loads(_PYTHON_WORDS.get(raw.strip(), raw), raw)
        if "string" in types:
            return value if JSON_TYPES[type(value)] in types - {"string"} else raw
        if value is raw and types & {"array", "object"}:  # The list or dict may be a Python literal.
            reader = _Literals(raw, 0)
            try:
                value = reader.value(0)
            except ValueError:
                return raw
            return raw if raw[reader.at :].strip() else value
        return value


# --- tags: <parameter=key>value</parameter> ---------------------------------------------------------------------------


@functools.lru_cache(maxsize=64)
def _tag_patterns(form: ToolFormat) -> tuple[re.Pattern[str], re.Pattern[str]]:
    """Return two regexes for a tool format: for the tags inside an argument's value, and for the text that may follow one."""
    opener, end, closer = map(re.escape, (form.opener, form.end or form.closer, form.closer or form.end))
    call = form.header if form.bare else rf"{opener}\s*{form.header}"
    tags = rf"(?P<open>{form.parameter})|(?P<close>{re.escape(form.parameter_end)})|(?P<call>{call})|(?P<end>{end})"
    ending = rf"(?P<ending>{end}|(?={closer}))" if form.end else f"(?P<ending>(?={closer}))"
    closed = rf"(?P<closed>\s*{closer})?" if form.closer else "(?P<closed>)"
    noise = "".join(rf"(?:\s*+{re.escape(tag)})?+" for tag in form.noise)
    after = rf"{closed}(?:(?P<last>{noise}\s*\Z)|(?P<more>\s*(?:{opener}\s*)?{call}))?"
    return re.compile(tags), re.compile(rf"\s*(?:(?P<open>{form.parameter})|{ending}{after})")


class _Tags:
    """Parses tool-call arguments that are enclosed in tags.

    The syntax is ambiguous: values are not escaped, so they may contain any of the tags, and models sometimes omit
    closing tags. Two rules resolve this:

    - A closing tag ends a value only if another parameter or the end of the call follows, and if it does not pair with
      an opening tag inside the value.
    - An opening tag ends a value only if it starts a line, it names a parameter that the call still lacks, and no later
      text shows that it was part of the value.
    """

    def __init__(self, text: str, form: ToolFormat, name: str, tools: Schemas) -> None:
        self._text = text
        self._form = form
        self._tools = tools
        self._schema = _Schema(tools.get(name), tools.get(name, {}))
        self._declared = self._schema.properties()
        self._tags, self._next = _tag_patterns(form)
        self._values: dict[str, Any] = {}

    def read(self, at: int) -> Arguments:
        following = self._next.match(self._text, at)
        while following and following["open"]:
            following, at = self._parameter(following)
        return (self._values, following.end("ending")) if following else (None, at)

    def _parameter(self, first: re.Match[str]) -> tuple[re.Match[str] | None, int]:
        """Parse the parameter whose opening tag is ``first``.

        Returns the match for the next parameter or the call's end (None for malformed input), and the index reached.
        """
        text, unclosed, keys = self._text, [first], {first["key"]}
        on_lines = self._form.padded and text.startswith("\n", first.end())
        depth = 0  # This counts the parameter tags that are open inside the value.
        quoted: list[re.Match[str]] = []  # This lists the unclosed tool-call tags that occur inside the value.
        for tag in self._tags.finditer(text, first.end()):
            begins_line = text[tag.start() - 1] == "\n"
            if tag["call"]:
                quoted += [tag] if self._next.match(text, tag.end()) else []
            elif tag["open"]:
                if begins_line and not (quoted or depth) and self._lacks(tag["key"]) and tag["key"] not in keys:
                    unclosed.append(tag)
                    keys.add(tag["key"])
                else:
                    depth += 1
            else:
                following = self._following(tag)
                if following and following["last"] is not None and quoted and quoted[-1]["name"] in self._tools:
                    return None, quoted[-1].start()  # The model abandoned this call and started a new one.
                plain = not depth and (begins_line or not on_lines)
                if following and self._ends(following, keys, plain=plain, quoted=bool(quoted)):
                    # The next parameter repeats a name seen in this value, so the earlier tags were literal text and
                    # not parameters.
                    if following["open"] and following["key"] in keys:
                        del unclosed[1:]
                    self._values |= dict(map(self._value, unclosed, [*unclosed[1:], tag]))
                    return following, tag.end()
                if tag["end"] and not depth:
                    del quoted[-1:]
                elif tag["close"] and depth:
                    depth -= 1
                elif tag["close"] and len(unclosed) > 1:
                    keys.discard(unclosed.pop()["key"])
        return None, len(text)

    def _following(self, tag: re.Match[str]) -> re.Match[str] | None:
        """Match the next parameter or the call's end, assuming that the value ends at ``tag``.

        If the value has no closing tag, a match requires the tool call's closing markup or the end of the response.
        """
        if tag["close"]:
            return self._next.match(self._text, tag.end())
        following = self._next.match(self._text, tag.start())
        agreed = following and self._form.closer and (following["closed"] or following["last"] is not None)
        return following if agreed else None

    def _lacks(self, key: str) -> bool:
        return key not in self._values and (key in self._declared or not self._declared)

    def _ends(self, following: re.Match[str], keys: set[str], *, plain: bool, quoted: bool) -> bool:
        """Whether a closing tag ends the value.

        ``plain`` means that the tag is where the template would put it, and matches no opening tag inside the value.
        """
        if following["last"] is not None or quoted:
            return following["last"] is not None
        if following["open"]:
            key = following["key"]
            return plain or (key in self._declared and key not in self._values and key not in keys)
        if following["more"]:
            return True
        # Ordinary text follows the call. If its next tag is another closing tag, the text is still part of the value.
        return plain and not self._closes_again(following.end())

    def _closes_again(self, at: int) -> bool:
        tag = self._tags.search(self._text, at)
        return bool(tag and (tag["close"] or tag["end"]))

    def _value(self, opening: re.Match[str], stop: re.Match[str]) -> tuple[str, object]:
        return opening["key"], _argument(opening, stop.start(), self._form, self._schema)


def _argument(opening: re.Match[str], end: int, form: ToolFormat, schema: _Schema) -> object:
    """Parse the argument value between the markup matched by ``opening`` and the index ``end``."""
    raw = opening.string[opening.end() : end]
    if form.padded:
        raw = raw.removeprefix("\n").removesuffix("\n")
    left, right = form.quotes
    is_quoted = left and raw.startswith(left) and raw[len(left) :].endswith(right)
    if is_quoted:
        raw = raw[len(left) : -len(right)]
    if form.escapes == "xml":
        raw = _ENTITY.sub(lambda entity: _ENTITIES[entity[1]], raw)
    elif form.escapes == "backslash" and is_quoted:
        raw = loads(f'"{raw}"', raw)
    marks = opening.groupdict()
    if is_quoted or marks.get("string"):
        return raw
    return loads(raw, raw) if marks.get("json") else schema.child(opening["key"]).value(raw)


def _tagged(text: str, at: int, form: ToolFormat, name: str, tools: Schemas) -> Arguments:
    return _Tags(text, form, name, tools).read(at)


# --- pairs: keys and values in any other markup, such as one pair per line --------------------------------------------


def _pairs(text: str, at: int, form: ToolFormat, name: str, tools: Schemas) -> Arguments:
    """Parse key-value pairs. A value ends at the end of the call, or at the next parameter that is still missing."""
    schema = _Schema(tools.get(name), tools.get(name, {}))
    declared = schema.properties()
    ends = (re.escape(mark) for mark in (form.closer, form.bare, form.opener) if mark)
    ending = re.escape(form.end) if form.end else "(?=" + "|".join([*ends, r"\Z"]) + ")"
    following = rf"(?:(?P<ending>{ending})|{form.parameter})"
    has_closing = bool(form.parameter_end.strip())
    values: dict[str, Any] = {}
    opening = re.compile(rf"\s*+{following}").match(text, at)
    while opening and opening["ending"] is None:
        key = opening["key"]
        closing = re.escape(form.parameter_end.replace(KEY_SLOT, key))
        gap = rf"{closing}\s*+" if has_closing else closing and rf"(?:{closing}|\s?(?={ending}))"
        quote = _QUOTE.match(text, opening.end()) if form.escapes == "backslash" else None
        string_end = _closing_quote(quote) if quote else opening
        if string_end is None:
            return None, len(text)
        stops = re.compile(gap + following).finditer(text, string_end.end())
        lacking = declared.keys() - {key, *values}
        takes_any_key = has_closing or not declared
        stop = next((each for each in stops if each["key"] is None or takes_any_key or each["key"] in lacking), None)
        if stop is None:
            return None, len(text)
        values[key] = _argument(opening, stop.start(), form, schema)
        opening = stop
    return (values, opening.end()) if opening else (None, at)


# --- elements: <key><item>value</item></key>, where a control token may precede each tag ------------------------------


def _elements(text: str, at: int, form: ToolFormat, name: str, tools: Schemas) -> Arguments:
    root = _Schema(tools.get(name), tools.get(name, {}))
    stack: list[tuple[str, _Schema, list[tuple[str, object]]]] = [("", root, [])]
    token = re.escape(form.parameter_end.removesuffix(f"</{KEY_SLOT}>"))
    for tag in re.compile(rf"{token}<(/?)([^<>]{{1,128}})>").finditer(text, at):
        (key, schema, children), raw, at = stack[-1], text[at : tag.start()], tag.end()
        types = schema.types()
        listed = "array" in types or "object" not in types
        if (raw.strip() and (children or not tag[1])) or len(stack) > _MAX_DEPTH:
            break
        if not tag[1]:
            stack.append((tag[2], schema.item() if key and listed and tag[2] == "item" else schema.child(tag[2]), []))
        elif len(stack) == 1:
            return dict(children) if tag[0] == form.end else None, at
        elif tag[2] == key:
            stack.pop()
            value: object = dict(children)
            if not children and (raw.strip() or "string" in types or not types & {"array", "object"}):
                value = schema.value(raw)
            elif listed and all(each == "item" for each, _ in children):
                value = [each for _, each in children]
            stack[-1][2].append((key, value))
        else:
            break
    return None, at


# --- literals: Python's (key='text') and Gemma's {key:<|"|>text<|"|>} -------------------------------------------------

_NEXT_CHAR: Final = re.compile(r"\s*(.?)", re.DOTALL)
# These match an unquoted value and an unquoted key, respectively.
_WORD: Final = re.compile(r"""[^,{}\[\]()"'<]+""")
_KEY: Final = re.compile(r"""[^,{}\[\]()"'<:=]+""")
_QUOTE: Final = re.compile(r"""'{3}|"{3}|["']""")
# This lookahead matches the text that may follow an argument's value: the next key, or the end of the call.
_AFTER_ARGUMENT: Final = (
    r"""(?=\s*+(?:,\s*+['"]?(?:{keys})['"]?\s*+[=:]|,?\s*+\)\s*+(?:\]?\s*+<|\]\s*+\Z|,\s*+[\w.-]++\()))"""
)
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2}|U000[0-9a-fA-F]{5}|.)", re.DOTALL)
# This maps the character after a backslash to the character that the escape sequence stands for.
_ESCAPED: Final = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f", **{char: char for char in "\\/'\""}}


class _Literals:
    """A recursive descent parser for literals in Python, Gemma or JSON syntax, which models sometimes mix.

    ``quotes`` are the delimiters of strings that the template does not escape, and ``keys`` are the argument names that
    may follow such a string. The methods raise ValueError for malformed input.
    """

    def __init__(self, text: str, at: int, quotes: tuple[str, str] = ("", ""), keys: Iterable[str] = ()) -> None:
        self._keys = "|".join(map(re.escape, keys))
        self._quotes = quotes
        self._text = text
        self.at = at

    def peek(self) -> str:
        """Skip whitespace and return the next character."""
        found = _NEXT_CHAR.match(self._text, self.at)
        self.at = found.start(1) if found else self.at
        return self._text[self.at : self.at + 1]

    def _accept(self, signs: str) -> bool:
        found = (sign := self.peek()) != "" and sign in signs
        self.at += found
        return found

    def _items(self, close: str) -> Iterator[None]:
        self.at += 1
        while not self._accept(close):
            yield
            if not self._accept(",") and self.peek() != close:
                raise ValueError("no comma")

    def pairs(self, depth: int) -> dict[str, Any]:
        found = {}
        for _ in self._items(")" if self.peek() == "(" else "}"):
            key = self._string()
            key = self._word(_KEY) if key is None else key
            if not self._accept(":="):
                raise ValueError("no value")
            found[key] = self.value(depth + 1)
        return found

    def value(self, depth: int) -> object:
        if depth > _MAX_DEPTH:
            raise ValueError("too deep")
        if (sign := self.peek()) == "{":
            return self.pairs(depth)
        if sign in ("[", "("):
            return [self.value(depth + 1) for _ in self._items("]" if sign == "[" else ")")]
        if depth == 1 and sign == self._quotes[0] != "" and (string := self._unescaped_argument(sign)) is not None:
            return string
        if (string := self._string()) is not None:
            return string
        word = self._word(_WORD)
        return loads(_PYTHON_WORDS.get(word, word), word)

    def _word(self, pattern: re.Pattern[str]) -> str:
        if not (found := pattern.match(self._text, self.at)):
            raise ValueError("no word")
        self.at = found.end()
        return found[0].strip()

    def _unescaped_argument(self, quote: str) -> str | None:
        """Parse a string that is invalid in Python because of an unescaped quote or newline. Otherwise return None."""
        opening = _QUOTE.match(self._text, self.at)
        closing = _closing_quote(opening) if opening else None
        ending = re.compile(re.escape(quote) + _AFTER_ARGUMENT.format(keys=r"[\w-]++"))
        if closing and ending.match(self._text, closing.end() - 1):
            is_python = closing[0] != quote or "\n" not in self._text[self.at : closing.start()]
            if is_python:
                return None
        else:
            ending = re.compile(re.escape(quote) + _AFTER_ARGUMENT.format(keys=self._keys))
        end = ending.search(self._text, self.at + 1)
        if end is None:
            # Disable the parsing of unescaped strings, so that the rest of the text is not searched again.
            self._quotes = ("", "")
            return None
        string = self._text[self.at + 1 : end.start()]
        self.at = end.end()
        return string

    def _string(self) -> str | None:
        self.peek()
        left, right = self._quotes
        if left and not _QUOTE.match(left) and self._text.startswith(left, self.at):
            begin = self.at + len(left)
            end = re.compile(rf"{re.escape(right)}(?=\s*[,:}})\]])").search(self._text, begin)
            self.at = end.end() if end else len(self._text)
            return self._text[begin : end.start()] if end else None
        if not (opening := _QUOTE.match(self._text, self.at)):
            return None
        closing = _closing_quote(opening)
        self.at = closing.end() if closing else len(self._text)
        if closing is None:
            raise ValueError("no closing quote")
        escaped = self._text[opening.end() : closing.start()]
        return _ESCAPE.sub(_unescaped, escaped).encode("utf-16", "surrogatepass").decode("utf-16")


def _closing_quote(opening: re.Match[str]) -> re.Match[str] | None:
    """Find the unescaped quote that closes the string which starts at ``opening``.

    This iterates over matches, because a single regex would need a lookahead in a possessive repeat, which is broken
    before Python 3.11.5.
    """
    quote = opening[0]
    marks = re.compile(rf"\\.|{quote}", re.DOTALL).finditer(opening.string, opening.end())
    return next((mark for mark in marks if mark[0] == quote), None)


def _unescaped(escape: re.Match[str]) -> str:
    return chr(int(escape[1][1:], 16)) if len(escape[1]) > 1 else _ESCAPED.get(escape[1], escape[0])


def _literal(text: str, at: int, form: ToolFormat, name: str, tools: Schemas) -> Arguments:
    keys = _Schema(tools.get(name), tools.get(name, {})).properties()
    reader = _Literals(text, at, form.quotes if form.escapes == "none" else ("", ""), keys)
    try:
        arguments = reader.pairs(0)
    except ValueError:
        return None, reader.at
    # The closing bracket must be followed by a known delimiter. Any other text means that a quote inside a value was
    # mistaken for the end of that value.
    end = reader.at
    marks = (",", "]", "<", form.end, form.closer, form.opener, (form.joint or "").strip())
    is_closed = not reader.peek() or text.startswith(tuple(filter(None, marks)), reader.at)
    is_joined = form.joint and text.startswith(form.joint, end)
    return arguments if is_closed or is_joined else None, reader.at


READERS: Final[Mapping[str, Callable[[str, int, ToolFormat, str, Schemas], Arguments]]] = {
    "tags": _tagged,
    "pairs": _pairs,
    "elements": _elements,
    "literal": _literal,
}
"""This maps each argument syntax (`ToolFormat.notation`) to its parser."""
