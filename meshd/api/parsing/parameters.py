"""Defines how meshd handles each request parameter of OpenAI, llama-server, Ollama, vLLM and LM Studio.

A parameter is either supported, an alias, a reasoning option for the chat template, rejected because it would change
the output, or ignored. ``X-Mesh-Ignored`` reports unknown parameters, and ignored ones that would have changed the
output. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from meshd.api.fields import Fields, int_if_whole, shown
from meshd.api.parsing.structured import STRUCTURE_PARAMETERS
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.text.text import EFFORTS, TemplateFacts
from meshd.inference.text.tool_formats import HARMONY

# Token counts in requests, such as ``max_tokens``, are capped at this value, which also stands for "no limit". It does not
# limit prompts. It cannot be raised, because older nodes reject a preset with a larger count.
MAX_TOKENS: Final = 1_000_000
# This is the largest token count that a request may contain. Some clients send their largest integer to mean "no
# limit".
MAX_COUNT: Final = 2**32 - 1
# These constants limit the number of stop strings in a request, and the length of each.
MAX_STOPS: Final = 1024
MAX_STOP_CHARS: Final = 1024
PENALTIES: Final = ("presence_penalty", "frequency_penalty", "repetition_penalty")
LLAMA_LAST_N: Final = 64  # This is the default ``repeat_last_n`` in llama-server and Ollama.
THINKING_BUDGET: Final = "thinking_budget"  # `read_parameters` normalises all thinking budget aliases to this field.
# A request with this ``metadata`` value bypasses the chat template if the model is a base model. The marker is sent as
# metadata because older nodes would report a new parameter to the client as ignored.
PLAIN_IF_BASE: Final = {"meshd_translated_from": "/api/generate"}
# This ``metadata`` value marks ``max_tokens`` as an API default, which the model's preset may override.
DEFAULT_LIMIT: Final = {"meshd_max_tokens": "default"}
# This ``metadata`` value marks any other request from Ollama's routes. The markers cannot be combined, because older
# nodes compare the whole value.
FROM_OLLAMA: Final = {"meshd_translated_from": "ollama"}
# These are the values of Ollama's ``DefaultOptions``.
_OLLAMA_SAMPLING: Final = {"temperature": 0.8, "top_k": 40, "top_p": 0.9}
# This ``thinking`` value disables reasoning only if the chat template has a switch for it. A model without a switch
# still reasons at full length.
SWITCH_OFF_ONLY: Final = {"type": "disabled", "budget_tokens": -1}
BUDGET_PARAMETERS: Final = (
    THINKING_BUDGET,
    "thinking_token_budget",
    "thinking_budget_tokens",
    "reasoning_budget",
    "reasoning_budget_tokens",
)
# At most this many unknown fields are reported, because proxies accept only about 4 kB of headers.
_MAX_UNKNOWN: Final = 24
# This matches the characters that are replaced when a field name is reported in an HTTP header.
_NOT_IN_HEADER: Final = re.compile(r"[^\w.-]", re.ASCII)
# These parameters constrain the output format. The `answer_form` module handles them.
_OUTPUT_FORMAT_PARAMETERS: Final = frozenset({"tools", "tool_choice", *STRUCTURE_PARAMETERS})


@dataclass(frozen=True, slots=True)
class Dialect:
    """The parameter conventions of one API route.

    ``temperature`` is the default temperature, or None to use the model's. ``random_seeds`` are the values that request
    a random seed, as on other servers. ``reads`` lists the parameters that the route handles itself.
    """

    temperature: float | None = None
    random_seeds: tuple[int, ...] = (-1, 2**32 - 1)  # llama.cpp's seed is unsigned, so both are its default.
    reads: frozenset[str] = _OUTPUT_FORMAT_PARAMETERS | {
        "max_completion_tokens",
        "n",
        "echo",
        "logit_bias",
        "min_tokens",
        "ignore_eos",
        "suffix",
    }


CHAIN: Final = Dialect(temperature=0.0, random_seeds=(), reads=_OUTPUT_FORMAT_PARAMETERS)
OPENAI: Final = Dialect()


# --- supported --------------------------------------------------------------------------------------------------------


def _number(low: float, high: float) -> Callable[[Fields, str], Any]:
    return lambda fields, name: fields.number(name, 0.0, low, high)


def _whole(low: int, high: int) -> Callable[[Fields, str], Any]:
    return lambda fields, name: fields.integer(name, 0, low, high)


def _clamped(low: float, high: float) -> Callable[[Fields, str], Any]:
    return lambda fields, name: fields.clamped(name, low, high).number(name, 0.0, low, high)


def token_count(fields: Fields, name: str, least: int = 1) -> int:
    """Return a token count parameter, capped at `MAX_TOKENS`. Raises CallerError."""
    return min(fields.integer(name, 0, least, MAX_COUNT), MAX_TOKENS)


def read_max_tokens(fields: Fields, *names: str, least: int = 1) -> int | None:
    """Return the request's token limit, where -1 means as many as fit. Raises CallerError.

    All fields in ``names`` are validated, and the first one that is set is used.
    """
    given = [
        MAX_TOKENS if fields.get(name) == -1 else token_count(fields, name, least)
        for name in names
        if fields.given(name)
    ]
    return given[0] if given else None


def _stops(fields: Fields, name: str) -> tuple[str, ...]:
    # Empty stop strings, which come from blank form fields, are dropped.
    stops = tuple(filter(None, fields.strings(name, MAX_STOPS)))
    if any(len(stop) > MAX_STOP_CHARS for stop in stops):
        raise CallerError(f"a stop string may have at most {MAX_STOP_CHARS} characters", param=fields.param(name))
    return stops


# This maps each supported parameter to its validator. The first four are clamped instead of rejected, as in
# llama-server. The bounds match those of `Sampling`.
_SUPPORTED: Final[Mapping[str, Callable[[Fields, str], Any]]] = {
    "temperature": _clamped(0.0, 100.0),
    "top_p": _clamped(0.0, 1.0),
    "top_k": lambda fields, name: token_count(fields.clamped(name, 0, MAX_TOKENS), name, least=0),
    "min_p": _clamped(0.0, 1.0),
    "presence_penalty": _number(-100.0, 100.0),
    "frequency_penalty": _number(-100.0, 100.0),
    "repetition_penalty": _number(0.001, 1000.0),
    "repeat_last_n": lambda fields, name: token_count(fields, name, least=-1),
    "seed": _whole(-(2**63), 2**64 - 1),
    "max_tokens": token_count,
    "stop": _stops,
}
SUPPORTED_PARAMETERS: Final = tuple(_SUPPORTED)


def supported(fields: Fields, name: str, default: Any) -> Any:
    """Return a supported parameter's validated value, or ``default`` if it is absent. Raises CallerError."""
    return _SUPPORTED[name](fields, name) if fields.given(name) else default


def with_model_defaults(fields: Fields, defaults: Mapping[str, int | float]) -> Fields:
    """Fill in the model's defaults for the sampling parameters that a request omits, and on Ollama's routes, Ollama's.

    Invalid defaults are skipped. A request with temperature 0 gets no defaults, so that it uses pure greedy decoding.
    """
    changes: dict[str, Any] = {}
    of_api = _OLLAMA_SAMPLING if fields.get("metadata") in (FROM_OLLAMA, PLAIN_IF_BASE, DEFAULT_LIMIT) else {}
    for name, value in () if _is_greedy(fields) else (*defaults.items(), *of_api.items()):
        _take(name, value, fields, changes)
    return fields.replaced(changes)


# --- aliases, reasoning options, and rejected or ignored parameters ---------------------------------------------------


@dataclass(frozen=True, slots=True)
class _ParameterAlias:
    """The rule for a parameter that is an alias. ``of`` names the supported parameter that it stands for."""

    of: str


@dataclass(frozen=True, slots=True)
class _Reasoning:
    """A parameter that controls reasoning: an on/off flag, an effort level or a token budget (see `_reasoning`)."""


@dataclass(frozen=True, slots=True)
class _Refused:
    """The rule for a parameter that is rejected with HTTP 400.

    It is accepted if ``harmless`` returns true for its value, or if the route handles it itself (`Dialect.reads`).
    """

    harmless: Callable[[Any], bool]


@dataclass(frozen=True, slots=True)
class _Ignored:
    """The rule for a parameter that is ignored and reported in ``X-Mesh-Ignored``.

    It is not reported if ``harmless`` returns true for its value, or if ``matters`` returns false because no value
    would affect this request.
    """

    harmless: Callable[[Any], bool]
    matters: Callable[[Fields, TemplateFacts], bool] = lambda _fields, _template: True


def _off(value: object) -> bool:
    """Return whether a value is empty, false or zero."""
    return value in ([], {}, "", False)


def _on(value: object) -> bool:
    return value is True


def _one(value: object) -> bool:
    return value == 1 and not isinstance(value, bool)


def _among(*values: object) -> Callable[[object], bool]:
    return lambda value: any(value == each for each in values)


def _at_most(limit: float) -> Callable[[object], bool]:
    return lambda value: isinstance(value, int | float) and value <= limit


def _is_greedy(fields: Fields) -> bool:
    return _at_most(0)(fields.get("temperature"))


def _is_sampled(fields: Fields, _template: TemplateFacts) -> bool:
    """True if tokens are sampled. Sampler options do not affect greedy decoding."""
    return not _is_greedy(fields)


def _chats(fields: Fields, _template: TemplateFacts) -> bool:
    return fields.given("messages")


def _thinks(_fields: Fields, template: TemplateFacts) -> bool:
    return template.thinks


_Row = _ParameterAlias | _Reasoning | _Refused | _Ignored

_PARAMETER_RULES: Final[Mapping[str, _Row]] = {
    **dict.fromkeys(("repeat_penalty", "rep_pen"), _ParameterAlias("repetition_penalty")),
    **dict.fromkeys(("max_completion_tokens", "n_predict", "num_predict"), _ParameterAlias("max_tokens")),
    **dict.fromkeys(("max_new_tokens", "max_output_tokens"), _ParameterAlias("max_tokens")),
    **dict.fromkeys(("stop_sequences", "stop_sequence", "stopping_strings", "stop_strings"), _ParameterAlias("stop")),
    **dict.fromkeys(("random_seed", "sampler_seed"), _ParameterAlias("seed")),
    **dict.fromkeys(("enable_thinking", "thinking", "think", "reasoning", "reasoning_effort"), _Reasoning()),
    **dict.fromkeys(BUDGET_PARAMETERS, _Reasoning()),
    # These OpenAI parameters are rejected.
    **dict.fromkeys(("tools", "functions", "logit_bias", "audio", "echo", "suffix"), _Refused(_off)),
    **dict.fromkeys(("tool_choice", "function_call"), _Refused(_among("none", "auto"))),
    **dict.fromkeys(("n", "best_of"), _Refused(_one)),
    "response_format": _Refused(lambda value: isinstance(value, dict) and value.get("type") == "text"),
    "modalities": _Refused(_among(["text"])),
    "web_search_options": _Refused(lambda _value: False),
    # These token constraints and stop conditions are rejected.
    **dict.fromkeys(("stop_token_ids", "bad_words", "allowed_token_ids", "logits_processors"), _Refused(_off)),
    **dict.fromkeys(("min_tokens", "ignore_eos", "include_stop_str_in_output", "use_beam_search"), _Refused(_off)),
    **dict.fromkeys(("grammar", "json_schema", "guided_json", "guided_regex"), _Refused(_off)),
    **dict.fromkeys(("guided_choice", "guided_grammar", "structured_outputs"), _Refused(_off)),
    # These prompt formatting options are rejected.
    **dict.fromkeys(("chat_template", "continue_final_message", "documents"), _Refused(_off)),
    "add_generation_prompt": _Refused(_on),
    # These unsupported samplers are rejected.
    **dict.fromkeys(("mirostat", "dry_multiplier", "xtc_probability"), _Refused(_off)),
    "typical_p": _Refused(_one),
    # These unsupported samplers are ignored.
    **dict.fromkeys(("dynatemp_range", "top_n_sigma"), _Ignored(_at_most(0), _is_sampled)),
    "adaptive_target": _Ignored(lambda value: _at_most(0)(value) and value != 0, _is_sampled),
    "tfs_z": _Ignored(_one, _is_sampled),
    "min_keep": _Ignored(_at_most(1), _is_sampled),
    "samplers": _Ignored(_off, _is_sampled),
    # These token constraints and stop conditions are ignored.
    **dict.fromkeys(("guided_json_object", "structural_tag", "format"), _Ignored(_off)),
    **dict.fromkeys(("n_indent", "t_max_predict_ms"), _Ignored(_at_most(0))),
    "n_cmpl": _Ignored(_one),
    "skip_special_tokens": _Ignored(_on),
    # These prompt formatting and adapter options are ignored.
    "truncate_prompt_tokens": _Ignored(_at_most(-1)),
    "add_special_tokens": _Ignored(_off, _chats),
    **dict.fromkeys(("system", "images", "lora"), _Ignored(_off)),
    # These options for how reasoning is returned are ignored.
    "include_reasoning": _Ignored(_on, _thinks),
    "reasoning_format": _Ignored(_among("auto", "deepseek"), _thinks),
}


_NO_EFFECT_PARAMETERS: Final = (
    frozenset(  # These metadata, caching and hardware options are ignored without being reported.
        {"user", "metadata", "store", "service_tier", "safety_identifier", "prediction", "ttl", "draft_model"}
        | {"prompt_cache_key", "prompt_cache_retention", "cache_prompt", "id_slot", "timings_per_token"}
        | {"num_ctx", "num_gpu", "num_thread", "num_batch", "num_keep", "main_gpu", "use_mmap", "use_mlock", "numa"}
        | {"include", "client_metadata", "stream_options", "cache_control"}
    )
)
# These request fields are never reported as unknown.
_KNOWN: Final = frozenset(
    {*_SUPPORTED, *_PARAMETER_RULES}
    # The route handlers read these fields.
    | {"model", "messages", "prompt", "stream", "stream_options", "logprobs", "top_logprobs", "parallel_tool_calls"}
    | {
        "truncate",
        "prefill_assistant",
        "chat_template_kwargs",
        "options",
        "keep_alive",
        "content",
        "add_special",
        "parse_special",
    }
    | {"tokens", "route", "kv", "drafts", "deadline_ms", "wait", "digest", "resume"}
    | _NO_EFFECT_PARAMETERS
    # These options only tune unsupported samplers, which are already rejected or reported when enabled.
    | {"mirostat_tau", "mirostat_eta", "xtc_threshold", "dynatemp_exponent", "adaptive_decay", "length_penalty"}
    | {"dry_base", "dry_allowed_length", "dry_penalty_last_n", "dry_sequence_breakers"}
)


# --- reading a request ------------------------------------------------------------------------------------------------


def read_parameters(fields: Fields, dialect: Dialect, template: TemplateFacts) -> tuple[Fields, tuple[str, ...]]:
    """Return a request's fields with aliases resolved, and the names of its ignored parameters.

    Template variables are collected in ``chat_template_kwargs``. An ignored parameter is listed only if it is unknown
    or would have changed the output. Raises UnsupportedParameter for a rejected parameter.
    """
    if not fields.given("messages"):
        template = TemplateFacts()  # A raw prompt does not use the chat template.
    rows = list(_given(fields, dialect))
    refuse(fields, *(name for name, row, _ in rows if isinstance(row, _Refused)))
    # Remove parameters whose values have no effect. tool_choice is never removed, because each of its values has an
    # effect when the request has tools.
    changes: dict[str, Any] = {name: None for name in OPENAI.reads - {"tool_choice"} if _is_harmless(fields, name)}
    variables = _asked_variables(fields, template)
    lost = [
        name
        for name, row, value in rows
        if isinstance(row, _ParameterAlias) and not _take(row.of, value, fields, changes)
    ]
    options = _reasoning_options(fields, rows)
    is_off = reasons(template) and _turns_reasoning_off(options)
    lost += [name for name, value in options.items() if not _take_reasoning(value, template, variables, is_off=is_off)]
    changes[THINKING_BUDGET], lost_budgets = _read_budget(fields, rows)
    lost += lost_budgets if reasons(template) else []
    if is_off and template.variables.isdisjoint(_REASONING_SWITCHES):
        changes[THINKING_BUDGET] = 0
        variables = _off_without_switch(template) | variables
    if changes.get("seed", fields.get("seed")) in dialect.random_seeds:
        changes["seed"] = None
    if not fields.given("temperature"):
        changes.setdefault("temperature", dialect.temperature)
    whole = fields.replaced({**changes, "chat_template_kwargs": variables})
    lost += [
        name
        for name, row, value in rows
        if isinstance(row, _Ignored) and not row.harmless(value) and row.matters(whole, template)
    ]
    return whole, (*lost, *_unknown(fields))


def has_llama_penalty(fields: Fields) -> bool:
    """Return whether a request sets a penalty with llama-server's or Ollama's field names."""
    options = fields.get("options")
    in_options = isinstance(options, dict) and any(map(Fields(options).given, ("repeat_penalty", *PENALTIES)))
    return in_options or fields.given("repeat_penalty")


def has_unlimited_num_predict(fields: Fields) -> bool:
    """Whether a request lifts the token limit in Ollama's ``options``."""
    options = fields.get("options")
    return isinstance(options, dict) and options.get("num_predict") == -1


def unread(fields: Fields) -> tuple[str, ...]:
    """Return the fields that an API translation did not read and that might have changed the output."""
    return _others(fields.document, fields.asked | _NO_EFFECT_PARAMETERS)


def _unknown(fields: Fields) -> tuple[str, ...]:
    options = fields.get("options")
    return _others(fields.document, _KNOWN) + _others(options if isinstance(options, dict) else {}, _KNOWN, "options.")


def _others(document: Mapping[str, Any], known: Container[str], prefix: str = "") -> tuple[str, ...]:
    """Return the names of a document's first few unknown fields, made safe for an HTTP header."""
    names = (name for name, value in document.items() if value is not None and name not in known)
    return tuple(prefix + _NOT_IN_HEADER.sub("?", name[:40] or "?") for name in islice(names, _MAX_UNKNOWN))


def refuse(fields: Fields, *names: str) -> None:
    """Raise UnsupportedParameter if one of these parameters would change the output."""
    for name in names:
        if fields.given(name) and not _is_harmless(fields, name):
            raise UnsupportedParameter(f"{name} = {shown(fields.get(name))} is not supported here", param=name)


def _is_harmless(fields: Fields, name: str) -> bool:
    return isinstance(row := _PARAMETER_RULES.get(name), _Refused) and row.harmless(fields.get(name))


def _given(fields: Fields, dialect: Dialect) -> Iterator[tuple[str, _Row, Any]]:
    """Yield (name, rule, value) for each parameter in the request that has a handling rule."""
    for name, row in _PARAMETER_RULES.items():
        if fields.given(name) and name not in dialect.reads:
            yield name, row, int_if_whole(fields.get(name))
    # Ollama clients nest parameters in ``options``. Unsupported ones are ignored there instead of rejected.
    options = fields.get("options")
    for name, value in options.items() if isinstance(options, dict) else ():
        found = _ParameterAlias(name) if name in _SUPPORTED else _PARAMETER_RULES.get(name)
        if value is not None and found is not None:
            row = _Ignored(found.harmless) if isinstance(found, _Refused) else found
            yield f"options.{name}", row, int_if_whole(value)


def _take(name: str, value: Any, fields: Fields, changes: dict[str, Any]) -> bool:
    """Set a supported parameter from an alias. Return False for a conflicting or invalid value."""
    if name == "max_tokens" and value in (-1, -2):  # In llama.cpp and Ollama, these mean "as many as fit".
        value = MAX_TOKENS
    known = changes.get(name, fields.get(name))
    # Some front ends send several stop aliases at once, so their lists are merged.
    if name == "stop" and known is not None:
        with suppress(CallerError):
            both = (stop for stops in (known, value) for stop in _stops(Fields({name: stops}), name))
            known, value = None, list(dict.fromkeys(both))
    if known is None:
        try:
            supported(Fields({name: value}), name, None)
        except CallerError:
            return False
        changes[name] = value
    return known is None or known == value


def _asked_variables(fields: Fields, template: TemplateFacts) -> dict[str, Any]:
    """Return the request's ``chat_template_kwargs`` that the chat template uses."""
    asked = fields.object("chat_template_kwargs")
    for name, row in _PARAMETER_RULES.items():
        if isinstance(row, _Refused) and asked.given(name) and not row.harmless(asked.get(name)):
            raise UnsupportedParameter(f"{asked.param(name)} is not supported here", param=asked.param(name))
    return {name: asked.get(name) for name in template.variables if asked.given(name)}


def reasons(template: TemplateFacts) -> bool:
    """Whether the model can reason, between tags or in a Harmony channel."""
    return template.thinks or template.tools == HARMONY


def will_think(fields: Fields, template: TemplateFacts) -> bool:
    """Return whether the model may reason for this request. ``fields`` must come from `read_parameters`."""
    return reasons(template) and not is_switched_off(fields) and fields.get(THINKING_BUDGET) != 0


def is_switched_off(fields: Fields) -> bool:
    """Return whether the request disables reasoning in the chat template. ``fields`` must come from `read_parameters`."""
    variables = fields.object("chat_template_kwargs")
    return any(variables.get(name) is False for name in _REASONING_SWITCHES)


def _reasoning_options(fields: Fields, rows: Sequence[tuple[str, _Row, Any]]) -> dict[str, Any]:
    """Return a request's reasoning options by name, in order of precedence."""
    asked = fields.object("chat_template_kwargs")
    variables = {asked.param(name): asked.get(name) for name in (*_REASONING_SWITCHES, _EFFORT) if asked.given(name)}
    return variables | {name: value for name, row, value in rows if isinstance(row, _Reasoning)}


def _turns_reasoning_off(options: Mapping[str, Any]) -> bool:
    """Return whether the highest-priority reasoning on/off option is set to off."""
    settings = (_reasoning(value) for value in options.values() if value != SWITCH_OFF_ONLY)
    return next((not each["thinking"] for each in settings if "thinking" in each), False)


def _off_without_switch(template: TemplateFacts) -> dict[str, Any]:
    """Return the variables that disable reasoning in a chat template that has no on/off flag."""
    budget = {THINKING_BUDGET: 0} if THINKING_BUDGET in template.variables else {}
    # The Harmony template of GPT-OSS accepts any reasoning effort, but the models were not trained on "none".
    knows_none = "none" in template.efforts and template.tools != HARMONY
    return {**budget, **(template.effort_variables("none") if knows_none else {})}


def _read_budget(fields: Fields, rows: Sequence[tuple[str, _Row, Any]]) -> tuple[int | None, list[str]]:
    """Return the smallest thinking budget given, in tokens, and the names of budget parameters with invalid values."""
    given = {f"chat_template_kwargs.{THINKING_BUDGET}": fields.object("chat_template_kwargs").get(THINKING_BUDGET)}
    for name, row, value in rows:
        if isinstance(row, _Reasoning) and isinstance(value, dict):
            given |= {f"{name}.{key}": value.get(key) for key in _NESTED_BUDGETS}
        elif isinstance(row, _Reasoning) and (type(value) is int or name.removeprefix("options.") in BUDGET_PARAMETERS):
            given[name] = value
    budgets = [int(value) for value in given.values() if _is_count(value)]
    lost = [name for name, value in given.items() if not _is_count(value) and value not in (None, -1)]
    return min(budgets, default=None), lost


def _is_count(value: Any) -> bool:
    return type(int_if_whole(value)) is int and value >= 0


def _take_reasoning(value: Any, template: TemplateFacts, variables: dict[str, Any], *, is_off: bool) -> bool:
    """Set the chat template variables for a reasoning option.

    Return False if the option would change the output but cannot be applied, such as an effort that the template
    rejects. A token budget works with any template. ``is_off`` means that the request disables reasoning, with a budget
    of 0 if necessary.
    """
    settings = _reasoning(value)
    effort = settings.pop(_EFFORT, "")
    known = {name: wanted for name, wanted in settings.items() if name in template.variables}
    effort_variables = template.effort_variables(effort) if effort else {}
    if effort in template.efforts:
        known |= effort_variables
    for name, wanted in known.items():
        variables.setdefault(name, wanted)
    is_rejected = effort not in template.efforts and not effort_variables.items() <= variables.items()
    if settings.get("thinking") is False and not _is_count(value):
        return bool(known) or is_off or not (is_rejected or template.thinks)
    return not is_rejected


def _reasoning(value: Any) -> dict[str, Any]:
    """Convert the value of a reasoning option to chat template variables.

    The value may be an on/off flag, an effort level, a token budget, or an object that contains these.
    """
    if isinstance(value, dict):
        budget = next((int(value[name]) for name in _NESTED_BUDGETS if _is_count(value.get(name))), None)
        switch = next((value[name] for name in ("effort", "type", "enabled") if value.get(name) is not None), None)
        if budget is None:
            return _reasoning(switch)
        return _reasoning(bool(budget)) | _reasoning(budget) | _reasoning(switch)
    if value in _SWITCH_WORDS:
        value = value == "enabled"
    if isinstance(value, str) and value not in _DEFAULT_WORDS:
        return {_EFFORT: value, **dict.fromkeys(_REASONING_SWITCHES, value != "none")}
    if isinstance(value, bool) or value == 0:
        return dict.fromkeys(_REASONING_SWITCHES, bool(value))
    return {THINKING_BUDGET: value} if isinstance(value, int) and value > 0 else {}


_EFFORT: Final = "reasoning_effort"
# These values of a reasoning option turn reasoning on or off.
_SWITCH_WORDS: Final = ("enabled", "disabled")
# These values of a reasoning option keep the model's default behaviour.
_DEFAULT_WORDS: Final = ("", "auto", "adaptive", "default")
REASONING_WORDS: Final = (*EFFORTS, *_SWITCH_WORDS, *_DEFAULT_WORDS)
_REASONING_SWITCHES: Final = ("enable_thinking", "thinking")
# These keys hold the token budget inside a reasoning object. Anthropic uses the first, and OpenRouter uses the second.
_NESTED_BUDGETS: Final = ("budget_tokens", "max_tokens")
