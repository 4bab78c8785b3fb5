"""Applies a model's saved system prompt and parameters (its preset, see `models/presets.py`) to a request.

Values in the request take precedence.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from meshd.api.fields import Fields
from meshd.api.parsing.parameters import (
    DEFAULT_LIMIT,
    LLAMA_LAST_N,
    PENALTIES,
    Dialect,
    has_llama_penalty,
    read_parameters,
)
from meshd.inference.text.text import TemplateFacts
from meshd.models.modelfile import parameter_lines
from meshd.models.presets import Preset


def parameters_of(preset: Preset) -> dict[str, Any]:
    """Return the preset's parameters under their chat completion names."""
    parameters: dict[str, Any] = msgspec.to_builtins(preset.parameters)
    return parameters


def read_with_preset(
    fields: Fields, dialect: Dialect, template: TemplateFacts, preset: Preset
) -> tuple[Fields, tuple[str, ...]]:
    """Parse a request's parameters, and fill in the model's saved defaults (``preset``) for those that it omits.

    A parameter counts as set if the request uses either its name or an alias.
    """
    defaults = parameters_of(preset)
    if defaults.get("seed") in dialect.random_seeds:
        del defaults["seed"]
    if "temperature" in defaults:
        dialect = replace(dialect, temperature=defaults["temperature"])
    # Presets follow Ollama's conventions, so a penalty in a preset also gets Ollama's default repeat_last_n.
    if has_llama_penalty(fields) or not defaults.keys().isdisjoint(PENALTIES):
        defaults.setdefault("repeat_last_n", LLAMA_LAST_N)
    if "max_tokens" in defaults and fields.get("metadata") == DEFAULT_LIMIT:
        fields = fields.replaced({"max_tokens": None})
    read, ignored = read_parameters(fields, dialect, template)
    if read.given("max_completion_tokens"):
        defaults.pop("max_tokens", None)
    left_open = {name: value for name, value in defaults.items() if not (read.given(name) or fields.given(name))}
    return read.replaced(left_open), ignored


def is_instruction(message: Mapping[str, Any]) -> bool:
    """Return whether a message has the system or developer role."""
    return message["role"] in ("system", "developer")


def with_opening(messages: Sequence[Mapping[str, Any]], preset: Preset) -> list[Mapping[str, Any]]:
    """Return the conversation with the preset's example messages inserted after the system prompt.

    The preset's system prompt is used unless the conversation begins with its own.
    """
    own = next((at for at, message in enumerate(messages) if not is_instruction(message)), len(messages))
    instructions = list(messages[:own])
    if preset.system and not instructions:
        instructions = [{"role": "system", "content": preset.system}]
    return [*instructions, *map(msgspec.structs.asdict, preset.messages), *messages[own:]]


def shown_by_ollama(preset: Preset) -> dict[str, Any]:
    """Return the preset's fields for Ollama's ``POST /api/show``."""
    lines = [f"{key:<30} {json.dumps(value, ensure_ascii=False)}" for key, value in parameter_lines(preset)]
    texts = {"system": preset.system, "messages": msgspec.to_builtins(preset.messages)}
    return {"parameters": "\n".join(lines), **{name: text for name, text in texts.items() if text}}
