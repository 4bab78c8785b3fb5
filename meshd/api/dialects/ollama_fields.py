"""Case-insensitive field names for Ollama's API. This module does no I/O.

Ollama decodes requests with Go's JSON package, which matches the fields of a struct in any case. The keys of a map keep their
case: those of ``options``, ``format``, a call's ``arguments`` and a schema's ``properties``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from meshd.api.attachments.notes import ignored_headers
from meshd.api.fields import Fields, read_json
from meshd.api.http.message import Headers
from meshd.api.parsing.parameters import unread

OLLAMA_PREFIX: Final = "/api/"
MESSAGE_FIELDS: Final = ("role", "content", "thinking", "images", "tool_calls", "tool_name", "tool_call_id")

_Normalizer = Callable[[Any], Any]


def _struct(*names: str, **nested: _Normalizer) -> _Normalizer:
    """Return a function that normalises the case of the given field names, in an object or a list of objects.

    If a field occurs in several spellings, the last non-null value is used. Unknown fields and wrong types are left for
    the request handler to report.
    """
    canonical = {name.lower(): name for name in (*names, *nested)}

    def normalize(value: Any) -> Any:
        if isinstance(value, list):
            return [normalize(item) for item in value] if value and isinstance(value[0], dict) else value
        if not isinstance(value, dict):
            return value
        result = {}
        for spelling, item in value.items():
            name = canonical.get(spelling.lower())
            if name is None:
                result[spelling] = item
            elif item is not None:
                result[name] = nested[name](item) if name in nested else item
        return result

    return normalize


def _schema(value: Any) -> Any:
    return _SCHEMA(value)


def _properties(value: Any) -> Any:
    return {name: _schema(each) for name, each in value.items()} if isinstance(value, dict) else value


# These functions normalise the field names in a tool's JSON schema and in a whole request, respectively.
_SCHEMA: Final = _struct("type", "description", "enum", "items", "required", anyOf=_schema, properties=_properties)
_REQUEST: Final = _struct(
    *("model", "name", "stream", "keep_alive", "options", "truncate", "think", "format", "logprobs", "top_logprobs"),
    *("prompt", "suffix", "system", "template", "context", "raw", "images", "input", "dimensions"),
    *("source", "destination", "from", "files", "adapters", "remote_host", "quantize", "quantization"),
    *("parameters", "license", "renderer", "parser"),
    messages=_struct(*MESSAGE_FIELDS, tool_calls=_struct("id", function=_struct("name", "arguments"))),
    tools=_struct("type", function=_struct("name", "description", parameters=_schema)),
)


def normalized(fields: Fields) -> Fields:
    """Return an Ollama request with the case of its field names normalised."""
    return Fields(_REQUEST(fields.document))


def read_ollama_json(body: bytes) -> Fields:
    """Parse a request's body and normalize its field names. Raises CallerError."""
    return normalized(read_json(body))


def unread_headers(fields: Fields) -> Headers:
    """Return the ``X-Mesh-Ignored`` header that lists the request fields which the handler has not used.

    Fields with zero values are not listed, because Go clients always send them.
    """
    unused = {name: value for name, value in fields.document.items() if value and name not in fields.asked}
    return ignored_headers(unread(Fields(unused)))
