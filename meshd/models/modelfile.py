"""Converts between meshd's presets and Ollama's Modelfile format."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec import structs

from meshd.models.presets import NO_PRESET, Example, Parameters, Preset

# This text tells the user that a Modelfile's ``TEMPLATE`` is ignored.
OWN_TEMPLATE: Final = "its TEMPLATE (the chat template in the GGUF is used)"

_OLLAMA_NAMES: Final = {name: name for name in Parameters.__struct_fields__} | {
    "repetition_penalty": "repeat_penalty",
    "max_tokens": "num_predict",
}
# In Ollama, these values mean that the parameter is not set.
_UNSET: Final = {"num_predict": (-1, -2, 0), "seed": (-1,)}


@dataclass(frozen=True, slots=True)
class Modelfile:
    """The unvalidated ``SYSTEM``, ``MESSAGE`` and ``PARAMETER`` settings of a Modelfile."""

    system: str
    turns: Sequence[Mapping[str, Any]]
    parameters: Mapping[str, Any]

    def preset(self, base: Preset = NO_PRESET) -> Preset:
        """Return these settings as a preset, inheriting unset values from ``base``. Raises ValueError."""
        examples = [{"role": str(turn.get("role")).lower(), "content": turn.get("content", "")} for turn in self.turns]
        texts = {"system": self.system or base.system, "messages": examples or msgspec.to_builtins(base.messages)}
        parameters, _ = _parameters({**_in_ollamas_names(base), **self.parameters})
        return structs.replace(msgspec.convert(texts, Preset), parameters=parameters)

    def left_out(self) -> list[str]:
        """Return user-facing descriptions of the settings that a preset cannot represent."""
        _, unused = _parameters(self.parameters)
        extras = (key for turn in self.turns for key in turn if turn[key] and key not in Example.__struct_fields__)
        return [
            *(f"its PARAMETER {name[:80]}" for name in unused),
            *(f"the {key[:80]} of a MESSAGE" for key in dict.fromkeys(extras)),
        ]


def modelfile_text(name: str, digest: str, preset: Preset) -> str:
    """Return a Modelfile from which ``ollama create`` can recreate the model ``name`` with this preset.

    As in Ollama, ``FROM`` refers to the weights by digest rather than to the named model, so a setting that the user
    deletes from the text is not inherited.
    """
    lines = [
        "# To inherit this model's settings, replace FROM with:",
        f"# FROM {name}",
        f"FROM {digest}",
        *([f"SYSTEM {_quoted(preset.system)}"] if preset.system else []),
        *(f"PARAMETER {key} {_quoted(str(value))}" for key, value in parameter_lines(preset)),
        *(f"MESSAGE {each.role} {_quoted(each.content)}" for each in preset.messages),
    ]
    return "".join(f"{line}\n" for line in lines)


def parameter_lines(preset: Preset) -> list[tuple[str, Any]]:
    """Return the name and value of each ``PARAMETER`` line of a Modelfile. Each stop string gets a separate line."""
    return [
        (name, each)
        for name, value in _in_ollamas_names(preset).items()
        for each in (value if isinstance(value, list) else [value])
    ]


def _in_ollamas_names(preset: Preset) -> dict[str, Any]:
    return {_OLLAMA_NAMES[name]: value for name, value in msgspec.to_builtins(preset.parameters).items()}


def _quoted(text: str) -> str:
    is_plain = bool(text) and text == text.strip() and text.isprintable() and not text.startswith('"')
    return text if is_plain else f'"""{text}"""'


def _parameters(given: Mapping[str, Any]) -> tuple[Parameters, list[str]]:
    """Return the Modelfile parameters that meshd supports, and the names of those unsupported or out of range."""
    ours = {theirs: name for name, theirs in _OLLAMA_NAMES.items()}
    taken: dict[str, Any] = {}
    unused = []
    for name, value in given.items():
        if value in _UNSET.get(name, ()):
            continue
        try:
            one = {ours[name]: value}
            msgspec.convert(one, Parameters, strict=False)
        except KeyError:
            unused.append(name)
        except ValueError:
            unused.append(f"{name} (its value is out of range)")
        else:
            taken |= one
    return msgspec.convert(taken, Parameters, strict=False), unused
