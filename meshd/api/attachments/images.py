"""Collects the images in a request's messages, and encodes them as embeddings for its prompt.

Each image goes through the chat template as a random placeholder, which the tokenizer replaces with the image's token
ids. Embeddings are computed last, once the prompt is known to fit the context.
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
from meshd.inference.images import MAX_FILE_BYTES, Picture, PromptImages, Vision, place_images
from meshd.inference.text.text import Text, encode_piece

# This is the size limit for request bodies that may contain images. It allows for base64, which adds a third to a
# file's size.
IMAGE_BODY_BYTES: Final = MAX_FILE_BYTES * 3 // 2
# A prompt may contain at most this many images.
MAX_IMAGES: Final = 128
_TEXT_ONLY_MESSAGE: Final = (
    "this model reads only text. Images need a GGUF model with a projector (mmproj), such as SmolVLM"
)
_ASSISTANT_IMAGE_MESSAGE: Final = "an assistant's message cannot hold an image"
_TOO_MANY: Final = f"a request may have at most {MAX_IMAGES} images"


@dataclass(frozen=True, slots=True)
class _RequestImage:
    """An image from a request. ``fallback`` is set if a placeholder note may replace the image when it is unreadable."""

    picture: Attachment
    fallback: Notes | None


class RequestImages:
    """Collects and encodes the images of one request. ``vision`` is None for a text-only model."""

    def __init__(self, vision: Vision | None = None, tenant: str = "") -> None:
        self._vision, self._tenant = vision, tenant
        self._word = f"picture{secrets.token_hex(8)}"
        self._given: dict[str, _RequestImage] = {}
        self._ids: dict[str, Sequence[int]] = {}
        self._images: list[Picture] = []

    def mark(self, picture: Attachment, place: str, notes: Notes, *, role: str, asked: bool, surplus: bool) -> str:
        """Return an image's placeholder in the prompt, or a note that the image was omitted. Raises CallerError.

        ``asked`` means that the image is in the user's latest turn, and the request is then rejected if the model
        cannot use it. An unusable image from a tool or an earlier turn becomes a note, because the client resends it
        with every turn. ``surplus`` means that at least `MAX_IMAGES` newer images follow it.
        """
        may_be_note = notes.under_way and not notes.strict and not asked
        if self._vision is not None and role != "assistant" and not surplus:
            # The placeholder must be stable, because the same messages are rendered again to predict the next turn's
            # prompt.
            word = self._word + place
            self._given[word] = _RequestImage(picture, notes if may_be_note else None)
            return word
        if self._vision is None and may_be_note:
            return notes.for_kind(picture.kind, picture.param)
        # An assistant message cannot contain an image, because its tokens are computed one at a time, as in decoding,
        # whereas an image's tokens must be computed together.
        why = _ASSISTANT_IMAGE_MESSAGE if role == "assistant" else _TOO_MANY
        if may_be_note:
            return notes.for_kind(picture.kind, picture.param, why)
        raise UnsupportedParameter(
            f"{picture.param}: {_TEXT_ONLY_MESSAGE if self._vision is None else why}", param=picture.param
        )

    async def ids(self, text: Text) -> dict[str, Sequence[int]]:
        """Return the token ids that replace each image's placeholder. Raises CallerError or an error from `Vision`."""
        for word, given in self._given.items():
            if word not in self._ids and self._vision is not None:
                sent = given.picture
                try:
                    data = await trio.to_thread.run_sync(file_bytes, sent.data, "image")
                    image = await self._vision.describe(self._tenant, data)
                except CallerError as error:
                    if given.fallback is None:
                        raise type(error)(f"{sent.param}: {error.message}", param=sent.param) from None
                    note = given.fallback.for_kind(sent.kind, sent.param, error.message)
                    self._ids[word] = await encode_piece(text, note)
                else:
                    self._ids[word] = image.ids
                    self._images.append(image)
        return self._ids

    async def of(self, prompt: Sequence[int]) -> PromptImages:
        """Compute the embeddings of the images that appear in ``prompt``."""
        if self._vision is None or not self._images:
            return PromptImages()
        return await place_images(prompt, self._images, self._vision.rows)
