"""Translates Ollama's ``/api/chat`` and ``/api/generate``, which stream NDJSON. This module does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from meshd.api.attachments.blocks import read_images
from meshd.api.attachments.notes import Notes, is_under_way
from meshd.api.dialects.ollama_context import as_context, read_context, with_system
from meshd.api.dialects.ollama_fields import MESSAGE_FIELDS
from meshd.api.dialects.ollama_template import rendered
from meshd.api.dialects.reply import Json, ReplyBlock, ReplyEncoder, ReplyStamp
from meshd.api.dialects.request import (
    Translation,
    content_of,
    continuing,
    copied,
    function_tool,
    invalid,
    joined_parts,
    mapping,
    objects,
    present,
    refuse,
    required,
    schema_format,
    streaming,
    tool_call,
)
from meshd.api.fields import Fields, int_if_whole
from meshd.api.http.message import dump_json
from meshd.api.http.sse import NDJSON_HEADERS, ErrorFormat
from meshd.api.parsing.parameters import (
    BUDGET_PARAMETERS,
    DEFAULT_LIMIT,
    FROM_OLLAMA,
    MAX_TOKENS,
    PENALTIES,
    PLAIN_IF_BASE,
    REASONING_WORDS,
    unread,
)
from meshd.api.parsing.tools import check_call_count
from meshd.api.response_headers import TIMING_OPTION
from meshd.errors import ModelNotFound
from meshd.inference.engine import MAX_TOP_LOGPROBS

# meshd reports this Ollama version, which clients use to detect features. It is a version with logprobs and with
# /v1/responses, which Codex needs.
API_VERSION: Final = "0.13.4"

# A turn may have at most this many tool calls, because each tool result is matched to its call by a linear search.
_MAX_CALLS: Final = 128
_OPTIONS: Final = {  # This table maps chat completion parameters to Ollama's option names.
    **{name: name for name in ("temperature", "top_p", "top_k", "min_p", "seed", "stop")},
    **{name: name for name in ("presence_penalty", "frequency_penalty", "repeat_last_n")},
    "repetition_penalty": "repeat_penalty",
    "max_tokens": "num_predict",
}
# These are the minimum values of the options that count tokens.
_OPTION_MINIMUMS: Final = {"num_predict": -1, "top_k": 0, "repeat_last_n": -1}
_CLIENT_FIELD_NAMES: Final = {ours: f"options.{theirs}" for ours, theirs in _OPTIONS.items()} | {
    "response_format": "format"
}
_PLACEHOLDER_TEMPLATE: Final = "{{/* A stand-in: meshd applies the model's own chat template. */}}"
_CAPABILITY_MARKERS: Final = {  # Clients detect each model capability by looking for these variables in the template.
    "tools": "{{ if .Tools }}{{ .Tools }}{{ range .Messages }}{{ .ToolCalls }}{{ end }}{{ end }}",
    "thinking": "{{ if .Think }}{{ range .Messages }}{{ .Thinking }}{{ end }}{{ end }}",
    "completion": "{{ .System }}{{ .Prompt }}",
    "insert": "{{ if .Suffix }}{{ .Suffix }}{{ end }}",
}


def _error(error: Json, _status: int) -> Json:
    message = str(error.get("message"))
    is_unknown_model = error.get("code") == ModelNotFound.code  # Ollama clients look for the phrase "model not found".
    return {"error": f"{message} (model not found)" if is_unknown_model else message}


ERRORS: Final = ErrorFormat(_error, lambda error, status: dump_json(_error(error, status)) + b"\n")


def timestamp(unix_s: float) -> str:
    """Return a time in the format of RFC 3339."""
    return datetime.fromtimestamp(unix_s, UTC).isoformat().replace("+00:00", "Z")


def shown_template(capabilities: Sequence[str]) -> str:
    """Return a placeholder for the ``template`` field of ``/api/show``.

    Clients such as LiteLLM and Continue search this text to detect the model's capabilities.
    """
    signs = "".join(sign for capability, sign in _CAPABILITY_MARKERS.items() if capability in capabilities)
    return _PLACEHOLDER_TEMPLATE + signs if signs else ""


def is_own_template(template: str) -> bool:
    """Return whether this is a custom template, as opposed to the placeholder that ``/api/show`` returns."""
    return bool(template) and not template.startswith(_PLACEHOLDER_TEMPLATE)


# --- requests ---------------------------------------------------------------------------------------------------------
# In Ollama, a request without messages or a prompt loads or unloads a model. The functions below return its final
# response instead of a translation.


def read_chat(fields: Fields, stamp: ReplyStamp) -> Translation | Json:
    """Translate ``POST /api/chat``. Raises CallerError."""
    encoder = LineEncoder(stamp, chat=True)
    functions = [tool.object("function") for tool in objects(fields, "tools")]
    tools = [function_tool(required(each, "name"), each, _parameters(each)) for each in functions]
    check_call_count(fields.get("messages"))
    notes = Notes()
    messages = _messages(objects(fields, "messages"), notes)
    body = _settings(fields) | present(messages=messages, tools=tools or None) | continuing(messages)
    body["truncate"] = fields.flag("truncate", default=True)
    return Translation(body, encoder, _CLIENT_FIELD_NAMES, notes.names) if messages else encoder.loaded()


def read_generate(fields: Fields, stamp: ReplyStamp) -> Translation | Json:
    """Translate ``POST /api/generate``. Raises CallerError.

    A request with ``raw``, ``suffix`` or ``template`` becomes a text completion.
    """
    encoder = LineEncoder(stamp, chat=False)
    body = _settings(fields)
    prompt = fields.text("prompt")
    suffix = fields.text("suffix")
    if not prompt and not suffix and not fields.get("images"):
        return encoder.loaded()
    if is_own_template(fields.text("template")):
        if fields.flag("raw"):
            refuse(fields, "raw takes the prompt as it is, so leave out one of them", "template")
        return Translation(_text_completion(fields, body) | {"prompt": rendered(fields)}, encoder, _CLIENT_FIELD_NAMES)
    if suffix or fields.flag("raw"):
        body = _text_completion(fields, body) | present(prompt=prompt, suffix=suffix or None)
        return Translation(body, encoder, _CLIENT_FIELD_NAMES)
    earlier = with_system(read_context(fields), fields.text("system"))
    encoder.conversation = [*earlier, {"role": "user", "content": prompt}]
    images = read_images(fields)
    body["messages"] = [*earlier, {"role": "user", "content": joined_parts([*images, prompt])}]
    if not images:
        body["metadata"] = PLAIN_IF_BASE
    if fields.get("context"):
        body["truncate"] = fields.flag("truncate", default=True)
    return Translation(body, encoder, _CLIENT_FIELD_NAMES | {"messages": "prompt"})


def _text_completion(fields: Fields, settings: Json) -> Json:
    """Convert chat completion settings to text completion settings. Raises CallerError."""
    refuse(fields, "it needs the chat template, so leave out raw, suffix and template", "images", "context")
    body = {"max_tokens": MAX_TOKENS, **settings}
    if not fields.object("options").given("num_predict"):
        body["metadata"] = DEFAULT_LIMIT
    if body.pop("logprobs", False):
        body["logprobs"] = body.pop("top_logprobs")
    return body


def _parameters(function: Fields) -> Json | None:
    """Return a tool's parameters as valid JSON Schema.

    Ollama's Python client sends a union type as ``"integer, string"``, and its Go client sends a missing type as
    ``""``.
    """
    schema = mapping(function, "parameters")
    if schema is not None and schema.get("type") == "":
        schema = {name: value for name, value in schema.items() if name != "type"}
    if schema is None or not isinstance(properties := schema.get("properties"), dict):
        return schema
    unions = {
        name: each | {"type": kind.split(", ")}
        for name, each in properties.items()
        if isinstance(each, dict) and isinstance(kind := each.get("type"), str) and ", " in kind
    }
    return schema | {"properties": properties | unions}


def _options(fields: Fields) -> Fields:
    """Return the request's ``options``. As in Ollama, integer options are truncated and token counts are clamped."""
    options = fields.object("options")
    numbers = {
        name: options.get(name) for name in ("seed", *_OPTION_MINIMUMS) if type(options.get(name)) in (int, float)
    }
    integers = {name: int(value) for name, value in numbers.items() if abs(value) != math.inf}
    counts = {
        name: min(max(integers[name], least), MAX_TOKENS)
        for name, least in _OPTION_MINIMUMS.items()
        if name in integers
    }
    return options.replaced(integers | counts)


def _settings(fields: Fields) -> Json:
    options = _options(fields)
    body = present(**{ours: options.get(theirs) for ours, theirs in _OPTIONS.items()})
    # The remaining options are forwarded, so that the node that runs the request can report any ignored option that
    # would have changed the output.
    others = {name: value for name, value in options.document.items() if name not in _OPTIONS.values()}
    if options.integer("num_predict", 1, -1, MAX_TOKENS) <= 0:
        del body["max_tokens"]
        others["num_predict"] = -1  # An explicit -1 overrides the Modelfile's token limit.
    # Penalties also stay in ``options``, which causes Ollama's default repeat_last_n to be applied to them.
    others |= copied(options, *(_OPTIONS[name] for name in PENALTIES))
    think = int_if_whole(fields.get("think"))
    if not isinstance(think, int | None) and think not in REASONING_WORDS:
        raise invalid(fields, "think", "true, false, an effort or a number of tokens")
    if fields.get("format") == "json":
        body["response_format"] = {"type": "json_object"}
    elif fields.get("format") not in (None, ""):
        body["response_format"] = schema_format(fields, "format")
    body |= copied(fields, "model", "keep_alive", "think", *BUDGET_PARAMETERS)
    alternatives = fields.integer("top_logprobs", 0, 0, MAX_TOP_LOGPROBS)
    if fields.flag("logprobs"):
        body |= {"logprobs": True, "top_logprobs": alternatives}
    body |= streaming(fields.flag("stream", default=True))
    if "stream_options" in body:
        body["stream_options"][TIMING_OPTION] = True
    return body | present(options=others or None, metadata=FROM_OLLAMA)


def _messages(turns: Sequence[Fields], notes: Notes) -> list[Json]:
    """Translate Ollama's messages into chat completion messages.

    Tool-call ids are optional in Ollama. A result without an id is matched to the first pending call of the same tool
    or, failing that, to the first pending call of any tool.
    """
    messages = []
    unanswered: dict[str, str] = {}  # This dict maps call ids to tool names.
    turns = [turn.replaced({"role": turn.text("role").lower()}) for turn in turns]
    notes.under_way = is_under_way(turns)
    for number, turn in notes.each_turn(turns):
        role = required(turn, "role", "system", "user", "assistant", "tool")
        content = content_of(turn, "content", notes)
        message = present(role=role, content=content, reasoning_content=turn.text("thinking") or None)
        made = objects(turn, "tool_calls", _MAX_CALLS)
        if calls := [_call(call, f"c{number:04}{at:04}") for at, call in enumerate(made)]:
            message["tool_calls"] = calls
            unanswered = {call["id"]: call["function"]["name"] for call in calls}
        if role == "tool":
            tool, first = turn.text("tool_name"), next(iter(unanswered), f"r{number:08}")
            match = next((call_id for call_id, name in unanswered.items() if name == tool), first)
            message["tool_call_id"] = turn.text("tool_call_id") or match
            unanswered.pop(message["tool_call_id"], None)
        messages.append(message)
        turn.asked.update(MESSAGE_FIELDS)
        for name in unread(turn):
            notes.name(f"messages.{name}")
    return messages


def _call(call: Fields, default_id: str) -> Json:
    function = call.object("function")
    return tool_call(call.text("id") or default_id, function.text("name"), function.get("arguments") or {})


# --- responses --------------------------------------------------------------------------------------------------------


class LineEncoder(ReplyEncoder):
    """Encodes responses in Ollama's format.

    Each tool call is sent in one piece. A call with malformed arguments is sent as text, unless the token limit
    truncated it, which ``done_reason`` reports.
    """

    HEADERS = NDJSON_HEADERS

    def __init__(self, stamp: ReplyStamp, *, chat: bool) -> None:
        super().__init__(stamp)
        self._chat = chat
        self._calls_sent = 0
        self.conversation: list[Json] = []  # /api/generate encodes these messages in its ``context`` field.

    def frame(self, event: Json) -> bytes:
        return dump_json(event) + b"\n"

    def loaded(self) -> Json:
        """Return the response to a request that has no prompt and only loads the model."""
        return self._line() | {"done": True, "done_reason": "load"}

    def begun(self) -> list[Json]:
        return []

    def keep_alive(self) -> Json:
        return self._line()

    def opened(self, _block: ReplyBlock) -> list[Json]:
        return []

    def extended(self, block: ReplyBlock, piece: str) -> list[Json]:
        if block.kind == "call":
            # Send an empty chunk as a keep-alive. Tool arguments are buffered here, and the generating node sends no
            # keep-alives while it streams them.
            return [self._line()]
        line = self._line(text=piece) if block.kind == "text" else self._line(thinking=piece)
        return [line | present(logprobs=self.new_logprobs() or None)]

    def closed(self, block: ReplyBlock) -> list[Json]:
        calls = _calls([block], self._calls_sent)
        self._calls_sent += len(calls)
        return [self._line(calls=calls)] if calls else []

    def ended(self) -> list[Json]:
        return [self._line(self._damaged_calls()) | self._summary(self.new_logprobs())]

    def failed(self, error: Json, status: int) -> list[Json]:
        return [_error(error, status)]

    def document(self) -> Json:
        text = "".join(block.text for block in self.blocks if block.kind == "text")
        thinking = "".join(block.text for block in self.blocks if block.kind == "reasoning")
        return self._line(text + self._damaged_calls(), thinking, _calls(self.blocks)) | self._summary(self.logprobs)

    def _damaged_calls(self) -> str:
        """Return tool calls with malformed arguments as raw text, because Ollama's ``arguments`` must be an object."""
        ended = self.blocks[:-1] if self.finish_reason == "length" else self.blocks
        return "".join(
            f'{{"name": {dump_json(block.name).decode()}, "arguments": {block.text}}}\n'
            for block in ended
            if block.kind == "call" and block.arguments() is None
        )

    def _line(self, text: str = "", thinking: str = "", calls: Sequence[Json] = ()) -> Json:
        more = present(thinking=thinking or None, tool_calls=calls or None)
        said = {"message": {"role": "assistant", "content": text, **more}} if self._chat else {"response": text, **more}
        created_at = timestamp(self.stamp.created + self.total_s)
        return {"model": self.stamp.model, "created_at": created_at, **said, "done": False}

    def _summary(self, logprobs: list[Json]) -> Json:
        load_ns, prefill_ns, decode_ns = map(_nanoseconds, self._phases_s())
        return present(
            done=True,
            done_reason="length" if self.finish_reason == "length" else "stop",
            total_duration=load_ns + prefill_ns + decode_ns,
            load_duration=load_ns,
            prompt_eval_count=self.usage.prompt_tokens,
            prompt_eval_duration=prefill_ns,
            eval_count=self.usage.completion_tokens,
            eval_duration=decode_ns,
            logprobs=logprobs or None,
            context=self._context(),
        )

    def _phases_s(self) -> tuple[float, float, float]:
        """Return the load, prefill and decode durations in seconds.

        Older entry nodes report no timings for a stream. In that case, all time before the first chunk counts as
        prefill.
        """
        first_token_s, generation_s = self.generation or (self.first_s, self.total_s)
        load_s = min(max(self.total_s - generation_s, 0.0), self.first_s)
        prefill_s = min(first_token_s, self.total_s - load_s)
        return load_s, prefill_s, self.total_s - load_s - prefill_s

    def _context(self) -> list[int] | None:
        if not self.conversation:
            return None
        text = "".join(block.text for block in self.blocks if block.kind == "text")
        return as_context([*self.conversation, {"role": "assistant", "content": text}])


def _calls(blocks: Sequence[ReplyBlock], first_index: int = 0) -> list[Json]:
    valid = [
        (block, arguments) for block in blocks if block.kind == "call" and (arguments := block.arguments()) is not None
    ]
    return [
        {"id": block.call_id, "function": {"index": index, "name": block.name, "arguments": arguments}}
        for index, (block, arguments) in enumerate(valid, first_index)
    ]


def _nanoseconds(seconds: float) -> int:
    return max(1, round(seconds * 1e9))  # Clients divide by this duration, so it must not be zero.
