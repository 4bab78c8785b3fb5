"""Collects the pictures in a request's messages, and encodes them as embedding rows for its prompt.

A picture passes the chat template as a word that nobody can guess, and the tokenizer puts the picture's ids in that word's place.
Its rows are made last, when the prompt is known to fit.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import trio

from meshd.api.attachments.blocks import Attachment
from meshd.api.attachments.files import file_bytes
from meshd.api.attachments.notes import Notes
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.pictures import MAX_FILE_BYTES, Picture, PromptPictures, Vision, place_pictures
from meshd.inference.text.text import Text, encode_piece

PICTURE_BODY_BYTES: Final = MAX_FILE_BYTES * 3 // 2  # base64 takes a third more
MAX_PICTURES: Final = 128
_BLIND: Final = "this model reads only text. Images need a GGUF model with a projector (mmproj), such as SmolVLM"
_OWN: Final = "an assistant's message cannot hold an image"
_TOO_MANY: Final = f"a request may have at most {MAX_PICTURES} images"


@dataclass(frozen=True, slots=True)
class _Given:
    """A picture as a request gave it. ``fallback`` holds the notes if a note may stand for the picture."""

    picture: Attachment
    fallback: Notes | None


class RequestPictures:
    """Collects the pictures of one request, and has them encoded. ``vision`` is None for a model that sees nothing."""

    def __init__(self, vision: Vision | None = None, tenant: str = "") -> None:
        self._vision, self._tenant = vision, tenant
        self._word = f"picture{secrets.token_hex(8)}"
        self._given: dict[str, _Given] = {}
        self._ids: dict[str, Sequence[int]] = {}
        self._pictures: list[Picture] = []

    def mark(self, picture: Attachment, place: str, notes: Notes, *, role: str, asked: bool, surplus: bool) -> str:
        """Return the placeholder word that marks a picture in the prompt, or a note that it is left out. Raises CallerError.

        A picture that the user has just ``asked`` about is refused if the model cannot see it. One of a tool, or further back,
        becomes a note: the client would send it again with every turn. A ``surplus`` one has `MAX_PICTURES` behind it.
        """
        may_be_note = notes.under_way and not notes.strict and not asked
        if self._vision is not None and role != "assistant" and not surplus:
            word = self._word + place  # the next turn is foreseen from the same messages
            self._given[word] = _Given(picture, notes if may_be_note else None)
            return word
        if self._vision is None and may_be_note:
            return notes.for_kind(picture.kind, picture.param)
        why = _OWN if role == "assistant" else _TOO_MANY  # an answer is computed row by row, and a picture cannot be
        if may_be_note:
            return notes.for_kind(picture.kind, picture.param, why)
        raise UnsupportedParameter(f"{picture.param}: {_BLIND if self._vision is None else why}", param=picture.param)

    async def ids(self, text: Text) -> dict[str, Sequence[int]]:
        """Return the token ids that replace each picture's placeholder word. Raises CallerError, and what `Vision` raises."""
        for word, given in self._given.items():
            if word not in self._ids and self._vision is not None:
                sent = given.picture
                try:
                    data = await trio.to_thread.run_sync(file_bytes, sent.data, "image")
                    picture = await self._vision.describe(self._tenant, data)
                except CallerError as error:
                    if given.fallback is None:
                        raise type(error)(f"{sent.param}: {error.message}", param=sent.param) from None
                    note = given.fallback.for_kind(sent.kind, sent.param, error.message)
                    self._ids[word] = await encode_piece(text, note)
                else:
                    self._ids[word] = picture.ids
                    self._pictures.append(picture)
        return self._ids

    async def of(self, prompt: Sequence[int]) -> PromptPictures:
        """Encode those pictures that are in ``prompt``."""
        if self._vision is None or not self._pictures:
            return PromptPictures()
        return await place_pictures(prompt, self._pictures, self._vision.rows)
