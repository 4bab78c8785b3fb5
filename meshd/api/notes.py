"""Notes in place of the blocks of a conversation that a model cannot read. Pure.

A client sends its whole history with every turn, so refusing a block of it would end the session for good.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshd.api.fields import Fields, shown
from meshd.api.message import Headers
from meshd.errors import CallerError, UnsupportedParameter

PICTURE_KINDS: Final = ("image_url", "input_image", "image")  # of OpenAI's chat, its Responses, and Anthropic
ORIGIN: Final = "meshd_param"  # in a picture that a dialect has passed on: its place as the client spells it
_MEDIA: Final = re.compile(r"image|audio|video|file|document")
_KIND: Final = re.compile(r"[\w.-]{1,48}", re.ASCII)
_MAX_NAMES: Final = 16  # in a header


class Notes:
    """Makes the notes of one request, and collects their names for ``X-Mesh-Ignored``.

    A sound or a file is refused unless the conversation is ``under_way``. A first question is about it, and has no history to
    lose. Pictures have rules of their own (`pictures.py`).
    """

    def __init__(self, *, under_way: bool = False) -> None:
        self.under_way = under_way
        self._names: dict[str, None] = {}

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self._names)

    def name(self, ignored: str) -> None:
        """Record something that the model does not get."""
        if len(self._names) < _MAX_NAMES:
            self._names[ignored] = None

    def instead_of(self, block: Fields) -> str:
        """The note for a block with a ``type``. Raises CallerError."""
        kind, param = block.get("type"), block.param("type")
        if not isinstance(kind, str) or not _KIND.fullmatch(kind):
            raise CallerError(f"{param} must name a type, not {shown(kind)}", param=param)
        note = self.for_kind(kind, param.removesuffix(".type"))
        return f"[The tool {block.text('tool_name')} is available.]" if kind == "tool_reference" else note

    def for_kind(self, kind: str, param: str) -> str:
        """The note for a block of this kind at ``param``. Raises UnsupportedParameter."""
        if not self.under_way and _MEDIA.search(kind):
            raise UnsupportedParameter(f"{param}: only text and pictures are supported, not {shown(kind)}", param=param)
        self.name(f"content.{kind}")
        return f"[{kind} left out: this model reads only text]"


def ignored_headers(names: Sequence[str]) -> Headers:
    """``X-Mesh-Ignored``, if there is anything to name."""
    return (("X-Mesh-Ignored", ", ".join(names)),) if names else ()


def is_under_way(turns: Iterable[Fields]) -> bool:
    """Whether a model has answered before. Calls and results are items without a role in the Responses API."""
    return any(turn.get("role") not in ("system", "developer", "user") for turn in turns)
