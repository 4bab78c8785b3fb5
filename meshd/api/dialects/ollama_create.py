"""Reads Ollama's ``POST /api/create`` request, a Modelfile that the client has parsed. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from meshd.api.dialects.ollama import is_own_template
from meshd.api.dialects.request import mapping, objects, refuse
from meshd.api.fields import Fields
from meshd.errors import CallerError
from meshd.models.modelfile import OWN_TEMPLATE, Modelfile
from meshd.models.presets import Preset

BLOBS_PATH: Final = "/api/blobs/"  # Ollama's client uploads the files that a Modelfile references to this path.
PULL_FIRST: Final = (
    "FROM must name a model of the room: `meshd pull FILE` or `meshd pull NAME` adds one, and prints its name"
)

_IGNORED_FIELDS: Final = ("renderer", "parser", "license")


@dataclass(frozen=True, slots=True)
class Creation:
    """The settings for a new alias of the model ``source``. ``warnings`` lists the settings that meshd ignores."""

    source: str
    modelfile: Modelfile
    warnings: list[str]

    def preset(self, base: Preset) -> Preset:
        """Return the alias's preset by applying the Modelfile to the source model's preset. Raises CallerError."""
        try:
            return self.modelfile.preset(base)
        except ValueError as error:
            raise CallerError(f"the Modelfile cannot be used: {error}") from None


def read_create(fields: Fields) -> Creation:
    """Parse all fields of a create request except the new model's name. Raises CallerError."""
    refuse(fields, PULL_FIRST, "files", "remote_host")
    refuse(fields, "merge the LoRA into the weights, and add those with `meshd pull`", "adapters")
    refuse(fields, "`meshd pull --quantize` does that", "quantize", "quantization")
    source = fields.text("from").strip()
    if not source:
        raise CallerError(f"from is missing. {PULL_FIRST}", param="from")
    turns = [turn.document for turn in objects(fields, "messages")]
    modelfile = Modelfile(fields.text("system"), turns, mapping(fields, "parameters") or {})
    left_out = [
        *([OWN_TEMPLATE] if is_own_template(fields.text("template")) else []),
        *(f"its {name.upper()}" for name in _IGNORED_FIELDS if fields.get(name)),
        *modelfile.left_out(),
    ]
    return Creation(source, modelfile, [f"meshd leaves out {each}" for each in left_out])
