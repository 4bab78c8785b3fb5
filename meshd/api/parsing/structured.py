"""Parses ``logit_bias`` and the structured output options of OpenAI, vLLM and llama.cpp. This module does no I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from meshd.api.fields import Fields, read_json, shown
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.engine import MAX_BIASES
from meshd.inference.text.grammar import Subgrammar, literal

# A choice constraint, such as guided_choice, may list at most this many strings.
MAX_OPTIONS: Final = 4096


def read_structure(fields: Fields) -> Subgrammar | None:
    """Return the schema or grammar that the response's content must match, if any. Raises CallerError."""
    found = list(_structures(fields))
    if len(found) > 1:
        raise CallerError(f"give either {found[0].param} or {found[1].param}, not both", param=found[1].param)
    return found[0] if found else None


def _structures(fields: Fields) -> Iterator[Subgrammar]:
    if fields.given("response_format"):
        yield _response_format(fields)
    yield from (read(fields, name) for name, read in _TOP_LEVEL.items() if fields.given(name))
    outputs = fields.object("structured_outputs")
    for name, value in outputs.document.items():
        if value is None or value is False or name in ("disable_fallback", "disable_any_whitespace"):
            continue
        if name not in _NESTED:
            raise UnsupportedParameter(
                f"structured_outputs: {shown(name)} is not supported", param="structured_outputs"
            )
        yield _NESTED[name](outputs, name)


def _response_format(fields: Fields) -> Subgrammar:
    wanted = fields.object("response_format")
    match wanted.choice("type", ("text", "json_object", "json_schema")):
        case "json_schema" | "json_object" if wanted.given("schema"):  # This is llama.cpp's format.
            return _schema(wanted, "schema")
        case "json_schema":
            return _schema(wanted.object("json_schema"), "schema")
        case "json_object":
            return _any_object(fields, "response_format")
    raise CallerError("response_format.type is missing", param="response_format.type")


def _any_object(fields: Fields, name: str) -> Subgrammar:
    return Subgrammar("json", '{"type": "object"}', fields.param(name))


def _schema(fields: Fields, name: str) -> Subgrammar:
    schema, param = fields.get(name), fields.param(name)
    wrong = CallerError(f"{param} must be a JSON schema, not {shown(schema)}", param=param)
    if isinstance(schema, str):
        try:
            schema = read_json(fields.text(name).encode()).document
        except CallerError:
            raise wrong from None
    if not isinstance(schema, dict):
        raise wrong
    return Subgrammar("json", json.dumps(schema), param, strict=fields.get("strict") is True)


def _regex(fields: Fields, name: str) -> Subgrammar:
    return Subgrammar("regex", fields.text(name), fields.param(name))


def _grammar(fields: Fields, name: str) -> Subgrammar:
    return Subgrammar("grammar", fields.text(name), fields.param(name))


def _choice(fields: Fields, name: str) -> Subgrammar:
    options, param = fields.strings(name, MAX_OPTIONS), fields.param(name)
    if not options or not all(options):
        raise CallerError(f"{param} must list strings that are not empty", param=param)
    return Subgrammar("grammar", f"start: CHOICE\nCHOICE: {' | '.join(map(literal, options))}", param)


_Readers = Mapping[str, Callable[[Fields, str], Subgrammar]]
# These tables map constraint names to parsers. `_NESTED` covers the keys of ``structured_outputs``, and `_TOP_LEVEL`
# covers the request's own fields.
_KINDS: Final[_Readers] = {"json": _schema, "regex": _regex, "choice": _choice, "grammar": _grammar}
_NESTED: Final[_Readers] = {**_KINDS, "json_object": _any_object}
_TOP_LEVEL: Final[_Readers] = {
    **{f"guided_{kind}": read for kind, read in _KINDS.items()},
    "json_schema": _schema,
    "grammar": _grammar,
}
STRUCTURE_PARAMETERS: Final = ("response_format", "structured_outputs", *_TOP_LEVEL)


def read_bias(fields: Fields, vocab_size: int) -> tuple[tuple[int, float], ...]:
    """Return ``logit_bias`` as (token id, bias) pairs. llama-server's list format is accepted too. Raises CallerError."""
    given = fields.get("logit_bias")
    if isinstance(given, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in given):
        fields = fields.replaced({"logit_bias": {str(token): bias for token, bias in given}})
    biases = fields.object("logit_bias")
    if len(biases.document) > MAX_BIASES:
        raise CallerError(f"logit_bias may have at most {MAX_BIASES} entries", param="logit_bias")
    for key in biases.document:
        if not (key.isdecimal() and len(key) <= 10 and int(key) < vocab_size):
            raise CallerError(f"logit_bias: {shown(key)} is not a token id below {vocab_size}", param="logit_bias")
    return tuple((int(key), _bias(biases, key)) for key in biases.document)


def _bias(biases: Fields, token: str) -> float:
    is_banned = biases.get(token) is False
    return -100.0 if is_banned else biases.clamped(token, -100.0, 100.0).number(token, 0.0, -100.0, 100.0)
