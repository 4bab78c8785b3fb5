"""Renders conversations with a model's chat template, and adapts them so that no message is dropped.

Templates reject many conversations, and silently skip messages in others. Each template is therefore probed once, by
rendering small conversations of marker strings and searching the output for the markers. Every conversation is adapted
to the capabilities found (`conversation.py`). The adapted form is first rendered with markers too, and a simpler form
is tried if a marker is missing. The simplest form is a single user message.

Templates receive ``messages``, ``add_generation_prompt``, ``tools``, the special tokens by name, and the request's own
variables. Failures raise CallerError with the template's message.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from meshd.errors import CallerError
from meshd.inference.text.notation.learning import infer_tool_format
from meshd.inference.text.notation.think_tags import opened_tags
from meshd.inference.text.text import EFFORTS, TemplateFacts
from meshd.inference.text.tool_formats import THINK_TAGS
from meshd.inference.text.worker.conversation import (
    REASONING,
    Abilities,
    Message,
    Messages,
    fit,
    plain_tool,
    transcript,
)
from meshd.inference.text.worker.jinja import Jinja, strftime_now

# Chat templates use these variables to turn reasoning on or off.
_THINKING_SWITCHES: Final = ("enable_thinking", "thinking")
# The marker strings in test conversations are built from this word, which no template contains.
_WORD: Final = "lighthouse"
# This matches the numbered markers that replace message texts in test conversations.
_MARK: Final = re.compile(rf"{_WORD}[0-9]+x")
# This is appended to a final assistant message, to locate the point in the rendered text where generation continues.
_CONTINUATION_MARKER: Final = f"{_WORD}end"
# Test conversations use this sample argument schema, tool definition and tool call.
_SCHEMA: Final = {"type": "object", "properties": {"a": {"type": "string", "description": "a"}}, "required": ["a"]}
_TOOL: Final = {"type": "function", "function": {"name": _WORD, "description": f"{_WORD}1", "parameters": _SCHEMA}}
_CALL: Final = {"id": "123456789", "type": "function", "function": {"name": _WORD, "arguments": {"a": "b"}}}
_XML_TOOLS: Final = "xml_tools"  # Early SmolLM3 templates read the tools only from this variable.
# This value in `_REASONING_KEYS` means that the template expects reasoning as a part in the message's content list.
_REASONING_IN_CONTENT: Final = "content"
# This detects that a template printed a reasoning part as a raw dict instead of rendering it.
_PRINTED_PART: Final = re.compile(r"""type['"]: ['"]thinking""")
# Templates read a message's reasoning from one of these keys.
_REASONING_KEYS: Final = (REASONING, "thinking", "reasoning", "thought", "tool_plan", _REASONING_IN_CONTENT)

_PROBE_MESSAGES: Final[Mapping[str, Message]] = {
    "s": {"role": "system", "content": "?"},
    "d": {"role": "developer", "content": "?"},
    "u": {"role": "user", "content": "?"},
    "a": {"role": "assistant", "content": "?"},
    "c": {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    "t": {"role": "tool", "content": "?", "tool_call_id": _CALL["id"], "name": _WORD},
    "C": {"role": "assistant", "content": "?", "tool_calls": [_CALL], REASONING: "so"},
    "r": {"role": "assistant", "content": "", "tool_calls": [_CALL], REASONING: f"{_WORD}1000x"},
    "R": {"role": "assistant", "content": "?", REASONING: f"{_WORD}1000x"},
    "-": {"role": "user", "content": ""},
    "_": {"role": "assistant", "content": ""},
}
"""The messages from which test conversations are built, each under a one-character code. ``?`` is replaced by a unique marker."""

Variables = Mapping[str, Any]


class ChatTemplate:
    """A compiled chat template and its detected capabilities.

    ``special`` maps names such as ``bos_token`` to special tokens. With ``of_gguf``, the template gets the same
    variables as in ``llama-server``. Raises CallerError if the template cannot render a single user message.
    """

    def __init__(self, source: str, special: Mapping[str, str], *, of_gguf: bool = False) -> None:
        self._jinja = Jinja(source)
        self._special = {**special, "documents": None}
        self._of_gguf = of_gguf
        self._names_developer = "developer" in source
        self._defaults: Variables = {}
        self._in_parts: frozenset[str] = frozenset()
        self._reasoning_key = REASONING
        self._needs_reasoning = False
        self._arguments_as_text = False
        self._calls_without_content = False
        self._find_default_variables()
        self._detect_message_shape()
        self.notation = infer_tool_format(self._tried, source)
        tags = self.notation.think
        variables = self._jinja.variables - {"messages", "add_generation_prompt", "tools", *self._special}
        self.facts = TemplateFacts(variables, thinks=tags is not None, think_tags=tags or THINK_TAGS[0])

    def render(self, messages: Messages, variables: Variables | None = None, *, continue_final: bool = False) -> str:
        """Render the conversation up to the point where the assistant continues. Raises CallerError."""
        variables, last = variables or {}, messages[-1]
        if not continue_final or last["role"] != "assistant" or last.get("tool_calls"):
            return self._with_any_tools(messages, variables, closed=True)
        if not last["content"] and not last.get(REASONING):
            return self._with_any_tools(messages[:-1], variables, closed=True)
        marked = {**last, "content": last["content"] + _CONTINUATION_MARKER}
        text, found, _ = self._with_any_tools([*messages[:-1], marked], variables, closed=False).rpartition(
            _CONTINUATION_MARKER
        )
        if not found:
            raise CallerError("the chat template cannot continue the assistant's last message", param="messages")
        return text

    def efforts(self) -> list[str]:
        """Return the reasoning effort levels that the template accepts. The list is empty if it has no effort variable."""
        trials = {effort: self.facts.effort_variables(effort) for effort in EFFORTS}
        return [
            effort for effort, variables in trials.items() if variables and self._tried(_probe_chat("u"), variables)
        ]

    def effort_tags(self, efforts: Sequence[str]) -> tuple[tuple[str, str], ...]:
        """Return the alternative reasoning tags that the prompt opens for some of these ``efforts``."""
        opened = (opened_tags(self._tried(_probe_chat("u"), self.facts.effort_variables(effort))) for effort in efforts)
        return tuple(tags for tags in dict.fromkeys(opened) if tags and tags != self.notation.think)

    def turn_end(self) -> str:
        """Return the markup that the template puts after the assistant's text."""
        talk = _probe_chat("ua")
        _, found, rest = self._tried(talk, {}, closed=False).rpartition(talk[-1]["content"])
        return rest.lstrip() if found else ""

    def turn_openings(self) -> list[tuple[str, list[str]]]:
        """Return the markup that opens an assistant turn, both after a user message and after a tool result.

        Each pair holds the opening of a past response, and the generation prompts with and without reasoning.
        """
        found = []
        for letters in ("u", "uct"):
            talk, tools = _probe_chat(f"{letters}au"), _tools_of(letters)
            *_, asked, answered, _ = (message["content"] for message in talk)
            earlier = self._tried(talk, tools).partition(asked)[2].partition(answered)
            switches: list[Variables] = [{}, *({name: on} for name in _THINKING_SWITCHES for on in (True, False))]
            opened = (self._tried(talk[:-2], {**tools, **switch}).partition(asked)[2] for switch in switches)
            if earlier[1]:
                found.append((earlier[0], list(dict.fromkeys(filter(None, opened)))))
        return found

    # --- adapting conversations to the template -----------------------------------------------------------------------

    def _with_any_tools(self, messages: Messages, variables: Variables, *, closed: bool) -> str:
        """Render a conversation with its tools. If the template fails on a tool's schema, retry with a simplified schema."""
        try:
            return self._whole(messages, variables, closed=closed)
        except CallerError:
            tools = variables.get("tools") or ()
            plain = [tool if self._tried(_probe_chat("u"), {"tools": [tool]}) else plain_tool(tool) for tool in tools]
            if plain == list(tools):
                raise
        return self._whole(messages, {**variables, "tools": plain}, closed=closed)

    def _whole(self, messages: Messages, variables: Variables, *, closed: bool) -> str:
        """Try increasingly simple forms of the conversation, and return the first rendering that drops no text."""
        outline = _marked(messages)
        marks = set(_MARK.findall(str(outline)))
        tried: list[Messages] = []
        refusal: CallerError | None = None
        for form in self._forms():
            if (fitted := form(outline)) in tried:
                continue
            tried.append(fitted)
            try:
                if marks.issubset(_MARK.findall(self._render(fitted, variables, closed=closed))):
                    return self._render(form(messages), variables, closed=closed)
            except CallerError as error:
                # Keep the first error, because the first attempt is closest to the client's request.
                refusal = refusal or error
        raise refusal or CallerError("the chat template leaves out some of these messages", param="messages")

    def _forms(self) -> Iterator[Callable[[Messages], Messages]]:
        """Yield functions that adapt a conversation to the template, from the most faithful to the plainest."""
        can = self._abilities
        # For a GGUF model without a system role, join the system prompt and the user message as llama-server does.
        joint = "\n" if self._of_gguf and not can.system else "\n\n"
        strict = Abilities(system=can.system, tools=can.tools, text_with_call=can.text_with_call)
        for each in (can, strict, replace(strict, tools=False)):
            yield functools.partial(fit, can=each, system_joint=joint)
            yield functools.partial(fit, can=replace(each, system=False), system_joint=joint)
        yield transcript

    # --- capability detection -----------------------------------------------------------------------------------------

    def _find_default_variables(self) -> None:
        """Find default variables, including the value for "no tools", with which the template renders a user message."""
        no_tools: list[Variables] = [{}, {"tools": None}] if self._of_gguf else [{"tools": None}, {}]
        blank = dict.fromkeys(self._jinja.variables - {"tools"}, "")
        choices = itertools.product(("u", "su"), (*no_tools, {"tools": []}, blank), ((), ("user",)))
        for talk, self._defaults, in_parts in choices:
            self._in_parts = frozenset(in_parts)
            if self._shows(talk):
                break
        else:
            self._defaults, self._in_parts = no_tools[0], frozenset()
            self._render(_probe_chat("u"), {})  # This raises the template's own error, if it has one.
            raise CallerError("the model's chat template does not show the user's message", param="messages")
        for name in list(blank) if self._defaults is blank else ():
            del blank[name]
            if not self._shows(talk):
                blank[name] = ""

    def _detect_message_shape(self) -> None:
        """Detect which roles need their content as a list of parts, and which message key holds reasoning."""
        answer = {**_PROBE_MESSAGES["R"], "content": _CONTINUATION_MARKER}
        self._needs_reasoning = not self._shows("uau") and _CONTINUATION_MARKER in self._tried(
            [*_probe_chat("u"), answer], {}
        )
        for role, talk in (("assistant", "uau"), ("system", "su"), ("developer", "du"), ("tool", "uct")):
            if not self._shows(talk):
                self._in_parts |= {role}
                self._in_parts -= set() if self._shows(talk) else {role}
        self._detect_tool_call_shape()
        for self._reasoning_key in _REASONING_KEYS:
            texts = (self._tried(_probe_chat(talk), _tools_of(talk), closed=False) for talk in ("urt", "uR"))
            if any(_PROBE_MESSAGES["r"][REASONING] in text and not _PRINTED_PART.search(text) for text in texts):
                return
        self._reasoning_key = REASONING

    def _detect_tool_call_shape(self) -> None:
        """Detect whether the template needs a tool call's arguments as a JSON string, or the message's content as null."""
        for self._calls_without_content, self._arguments_as_text in itertools.product((False, True), repeat=2):
            if self._shows("uct"):
                return
        self._calls_without_content = False
        self._arguments_as_text = False

    @functools.cached_property
    def _abilities(self) -> Abilities:
        developer = self._names_developer and self._shows("du")
        late_system = self._shows("usu", "sus", "suasu", *(("udu", "sud") if developer else ()), in_order=True)
        call_reasoning = self._shows("urt")
        return Abilities(
            system=self._shows("su"),
            developer=developer,
            several_systems=self._shows("ssu", *(("sdu", "dsu", "ddu") if developer else ())),
            late_system=late_system,
            system_after_result=late_system and self._shows("urts" if call_reasoning else "ucts"),
            empty=self._shows("u_u", "-au"),
            repeated_user=self._shows("uu", "uauu"),
            repeated_assistant=self._shows("uaau"),
            assistant_first=self._shows("au"),
            tools=self._shows("uct", "uctau"),
            lone_call=self._shows("ucu", "uc"),
            lone_result=self._shows("ut", "uatau", "tu"),
            user_after_result=self._shows("uctu", "uctuau"),
            text_with_call=self._shows("uCt", "uCtau"),
            text_before_call=self._shows("uactau"),
            call_reasoning=call_reasoning,
            past_call_reasoning=self._shows("urtau"),
        )

    def _shows(self, *talks: str, in_order: bool = False) -> bool:
        """Whether the template renders the text of every message in the test conversations ``talks``.

        Each conversation is a string of codes from `_PROBE_MESSAGES`, such as "su" for a system and a user message.
        With ``in_order``, the texts must also keep their order.
        """
        for letters in talks:
            talk = _probe_chat(letters)
            marks = _MARK.findall(str(talk))
            found = list(dict.fromkeys(_MARK.findall(self._tried(talk, _tools_of(letters)))))
            if found != marks if in_order else set(found) != set(marks):
                return False
        return True

    def _tried(self, messages: Messages, variables: Variables, *, closed: bool = True) -> str:
        """Return the rendered text, or an empty string if the template rejects the conversation."""
        with contextlib.suppress(CallerError):
            return self._render(messages, variables, closed=closed)
        return ""

    # --- rendering ----------------------------------------------------------------------------------------------------

    def _render(self, messages: Messages, variables: Variables, *, closed: bool = True) -> str:
        tools = variables.get("tools") if _XML_TOOLS in self._jinja.variables else None
        text = self._jinja.render(
            {
                **(_llama_server_defaults() if self._of_gguf else {}),
                **self._defaults,
                **{name: value for name, value in variables.items() if value or name != "tools"},
                **({_XML_TOOLS: tools} if tools else {}),
                **self._special,
                "messages": [self._spelled(message) for message in messages],
                "add_generation_prompt": closed,
            }
        )
        if tools and "<tools>" not in text:  # The template omits the tools after "/system_override", for example.
            raise CallerError("the chat template leaves out the tools", param="messages")
        return text

    def _spelled(self, message: Message) -> Message:
        """Convert a message's content, reasoning and tool calls to the shape that the template expects."""
        if (calls := message.get("tool_calls")) and self._arguments_as_text:
            message = {**message, "tool_calls": [_with_json_text(call) for call in calls]}
        if calls and self._calls_without_content:
            message = {**message, "content": message["content"] or None}
        text, reasoning = {"type": "text", "text": message["content"]}, message.get(REASONING)
        if reasoning and self._reasoning_key == _REASONING_IN_CONTENT:
            return {**message, "content": [{"type": "thinking", "thinking": reasoning}, text]}
        if reasoning:
            message = {**message, self._reasoning_key: reasoning}
        elif self._needs_reasoning and message["role"] == "assistant":
            message = {**message, REASONING: ""}
        return {**message, "content": [text]} if message["role"] in self._in_parts else message


def _with_json_text(call: Message) -> Message:
    function = call["function"]
    return {**call, "function": {**function, "arguments": json.dumps(function["arguments"], ensure_ascii=False)}}


def _llama_server_defaults() -> Variables:
    return {"enable_thinking": True, "date_string": strftime_now("%d %b %Y"), "datetime": strftime_now("%b %d %Y")}


def _probe_chat(letters: str) -> Sequence[Message]:
    return _marked([_PROBE_MESSAGES[letter] for letter in letters], reasoning=True)


def _tools_of(letters: str) -> Variables:
    return {"tools": [_TOOL]} if set(letters) & set("cCrt") else {}


def _marked(messages: Messages, *, reasoning: bool = False) -> list[Message]:
    """Return the conversation with a unique marker in place of each text and of each call's arguments.

    Templates drop old reasoning on purpose, so it gets no marker. It is left unchanged only if ``reasoning`` is set.
    """
    marks = (f"{_WORD}{number}x" for number in itertools.count())
    outline: list[Message] = []
    for message in messages:
        marked = {**message, "content": message["content"] and next(marks)}
        if message.get(REASONING) and not reasoning:
            marked[REASONING] = "so"
        if calls := message.get("tool_calls"):
            marked["tool_calls"] = [
                {**call, "function": {**call["function"], "arguments": {"a": next(marks)}}} for call in calls
            ]
        outline.append(marked)
    return outline
