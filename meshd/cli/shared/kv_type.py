"""The option ``--kv-type`` of ``meshd run`` and ``meshd plan``."""

from __future__ import annotations

from typing import Annotated

import typer

from meshd import config_parsers
from meshd.vocabulary import KV_TYPES


def _parse(text: str) -> str:
    try:
        return config_parsers.choice(*KV_TYPES)(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


KvTypeOption = Annotated[
    str | None,
    typer.Option(
        "--kv-type",
        parser=_parse,
        metavar="f16|q8",
        help="How the room stores the model's context (KV cache): q8 nearly "
        "doubles the context length. Default: as before, or f16.",
    ),
]
